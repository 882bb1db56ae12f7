"""Exhaustive exploration of small jobs: the real protocol code, every order of events, up to a bound.

``World`` models one job without time. ``explore`` tries every order of its events; a script picks one.
"""

from .bounds import Bounds
from .report import Report, Violation
from .search import explore, walk
from .world import Action, World

__all__ = ["Action", "Bounds", "Report", "Violation", "World", "explore", "walk"]
