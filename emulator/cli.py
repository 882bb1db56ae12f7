"""A compatibility alias for ``fthsdp.cli``, which implements the command line."""

from fthsdp.cli import main

__all__ = ["main"]
