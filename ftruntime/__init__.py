"""FT-HSDP: a runtime that keeps training while replicas fail. Its I/O-free core is ``ftruntime.protocol``."""

from . import compiled, moved_modules

__all__ = ["compiled", "moved_modules"]
