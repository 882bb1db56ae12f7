"""A rank as a real process that knows at which named fault point it is (``faultinject.points``)."""

from __future__ import annotations

from collections.abc import Sequence

from faultinject.recognise import point_of_effect, point_of_event
from ftruntime.driver import Driver
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e


class PointedDriver(Driver):
    """Who derives from it says in ``reached`` what happens at a point, before the rank acts on it."""

    def reached(self, name: str) -> None:
        """The rank is at the point ``name``, and nothing of that has happened yet. Here that is all."""

    def handle(self, event: e.Event) -> None:
        """As the driver's, with the point that the event is."""
        if name := point_of_event(self.rank, event):
            self.reached(name)
        super().handle(event)

    def _carry_out(self, effects: Sequence[f.Effect]) -> None:
        """One by one: what comes before a point has happened, and nothing after it."""
        for effect in effects:
            if name := point_of_effect(self.rank, effect):
                self.reached(name)
            super()._carry_out([effect])
