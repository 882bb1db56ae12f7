"""Starts the processes of replicas, and restarts them when they die."""

from __future__ import annotations

from .launcher import Launcher, ProcessState
from .launcher import ProcessState as State  # the name of the first release

__all__ = ["Launcher", "ProcessState", "State"]
