"""The conformance suites on the back ends that fthsdp ships: what ``pytest conformance`` collects.

The first line of each class's docstring names its subject in the summary of what was covered.
"""
