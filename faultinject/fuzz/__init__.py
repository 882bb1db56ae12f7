"""Draws random jobs with faults for fuzzing, says which must be survived, and shrinks those that fail.

Nothing here runs a case; ``emulator.fuzz`` does.
"""

from .case import Case, draw_case
from .shrink import shrink

__all__ = ["Case", "draw_case", "shrink"]
