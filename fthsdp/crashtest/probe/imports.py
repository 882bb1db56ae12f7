"""Lets the probe wait for a library's import."""

from ftruntime.after_import import when_imported

__all__ = ["when_imported"]
