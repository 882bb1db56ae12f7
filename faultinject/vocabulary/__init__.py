"""The vocabulary of faults: every kind, its target, its onset, and what it does.

A kind is a class in one of these files and nowhere else: JSON, validation and strategies read its fields.
CONTRIBUTING.md lists the steps to add one.
"""

# ruff: noqa: F403
from .base import *
from .devices import *
from .job import *
from .kinds import *
from .network import *
from .operation import *
from .processes import *
from .store import *
from .transfer import *
