"""The crash test's campaign on fthsdp's own runtime: ``python -m tests.campaign``.

It draws whole training jobs (``recipe``), trains each with the shipped Trainer under faults (``train``), and
compares every run with a plain one-process loop over the same samples (``plain``).
"""
