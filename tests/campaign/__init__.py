"""The crash test's campaign on fthsdp's own runtime: ``python -m tests.campaign``.

It draws further recipes like those of the conformance suite (``conformance/_campaign``), also for other
launchers and stores, and tests each under drawn faults.
"""
