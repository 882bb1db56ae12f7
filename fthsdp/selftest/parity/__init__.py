"""Checks that the protocol decides the same on every driver, given one fault schedule (CONTRIBUTING.md).

Nothing is imported here: each rank of a job of real processes is a module of this package, and starts fast.
"""
