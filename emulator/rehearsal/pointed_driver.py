"""A driver for real processes that reports each named fault point (``faultinject.points``) it reaches."""

from __future__ import annotations

from collections.abc import Sequence

from faultinject.recognise import point_of_effect, point_of_event
from ftruntime.driver import Driver
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e


class PointedDriver(Driver):
    """A driver that calls ``reached`` before it acts on a named point. Subclasses override ``reached``."""

    def reached(self, name: str) -> None:
        """Called just before the rank acts on the point ``name``. The base class does nothing."""

    def handle(self, event: e.Event) -> None:
        """Report the point that corresponds to the event, if there is one, and then handle the event."""
        if name := point_of_event(self.rank, event):
            self.reached(name)
        super().handle(event)

    def _carry_out(self, effects: Sequence[f.Effect]) -> None:
        """Carry out the effects one by one, so that at a point all earlier effects have happened and no later
        one has."""
        for effect in effects:
            if name := point_of_effect(self.rank, effect):
                self.reached(name)
            super()._carry_out([effect])
