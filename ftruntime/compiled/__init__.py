"""Finds and caches the *core*: the busiest modules of the protocol and the emulator, compiled by mypyc.
``ftruntime/compiled/build.py`` builds it."""

from .finder import CORE, ROOT, STAMP, VARIABLE, NoCore, core_in_use

__all__ = ["CORE", "ROOT", "STAMP", "VARIABLE", "NoCore", "core_in_use"]
