"""Faults: a typed vocabulary, schedules of them as JSON, and a model that draws schedules.

``faultinject.strategies`` has the hypothesis strategies; it is imported by name, for it needs hypothesis.
"""

from .agenda import Agenda
from .causes import causes_seen
from .errors import ScheduleError
from .model import Patterns, default_mtbf, draw, interruptions
from .points import POINTS
from .restart import draw_restart
from .schedule import Schedule, check, dump, dumps, load, loads
from .shape import JobShape
from .vocabulary import KINDS, AnyFault, Fault, Phase, kind_of

__all__ = [
    "KINDS",
    "POINTS",
    "Agenda",
    "AnyFault",
    "Fault",
    "JobShape",
    "Patterns",
    "Phase",
    "Schedule",
    "ScheduleError",
    "causes_seen",
    "check",
    "default_mtbf",
    "draw",
    "draw_restart",
    "dump",
    "dumps",
    "interruptions",
    "kind_of",
    "load",
    "loads",
]
