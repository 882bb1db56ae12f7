"""The core compiled by mypyc: finding it and caching it. ``ftruntime/build.py`` builds it."""

from .finder import CORE, ROOT, STAMP, VARIABLE, NoCore, core_in_use

__all__ = ["CORE", "ROOT", "STAMP", "VARIABLE", "NoCore", "core_in_use"]
