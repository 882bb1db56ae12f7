"""Checks ``job.share``, whose values arrive at times that the plain loop cannot know."""

import os
from typing import Any, Final

EVERY: Final = 2  # steps
LATEST: Final = 4  # steps that a process may train before a value of its own must have arrived


class SharedValues:
    """Lets each replica share its step numbers, and asserts that each arrives once, unless its process dies.

    arrived: each replica's latest values, by the name of its metric; this belongs to the job's state
    """

    def __init__(self, replicas: int) -> None:
        self.arrived: dict[str, list[float]] = {f"replica{each}": [] for each in range(replicas)}
        self._name = f"replica{os.environ.get('FTHSDP_REPLICA', 0)}"
        self._trained_since: dict[int, set[int]] = {}  # by the values that have yet to arrive

    def send(self, job: Any, step: Any) -> None:
        for value, steps in list(self._trained_since.items()):
            steps.add(step.number)
            if value in self.arrived[self._name]:
                del self._trained_since[value]
            else:
                assert len(steps) <= LATEST + 1, f"the value that was shared in step {value} has not arrived"
        if step.due(EVERY, all_replicas=True):
            job.share(**{self._name: step.number})
            self._trained_since[step.number] = {step.number}

    def receive(self, update: Any) -> None:
        for name, values in self.arrived.items():
            if (value := update.metrics.get(name)) is not None:
                assert value > max(values, default=-1), (
                    f"{name} has shared {value:g} once, and it comes again"
                )
                values[:] = [*values[-LATEST:], value]
