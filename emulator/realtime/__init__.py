"""Emulates a job in real time, with a coordinator (the hub) and killable workers as hosts (design 5)."""

from .crew import host_crew

__all__ = ["host_crew"]
