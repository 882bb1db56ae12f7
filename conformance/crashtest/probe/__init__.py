"""The part of a crash test that runs inside the job's processes. It observes them and injects faults."""
