"""The crash test's campaign on fthsdp's own runtime: ``python -m tests.jobs.campaign``.

It draws further recipes like those of the conformance suite (``conformance/whole_jobs``), also for other
launchers and stores, and tests each under drawn faults.
"""
