"""Defines the exception for failures between worker processes. Its message is one line."""

from ftruntime.protocol.errors import ConfigError


class WorkersError(ConfigError):
    """Raised if workers cannot connect, do not match, or lose a peer. The message says what to do."""
