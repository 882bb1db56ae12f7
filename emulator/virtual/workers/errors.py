"""Defines the exception for failures between worker processes. Its message is one line."""


class WorkersError(Exception):
    """Raised if workers cannot connect, do not match, or lose a peer. The message says what to do."""
