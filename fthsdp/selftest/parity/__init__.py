"""One schedule on several drivers: does the protocol decide the same (CONTRIBUTING.md)?

Nothing is imported here: each rank of a job of real processes is a module of this package, and starts fast.
"""
