"""Decides when each fault of a launch is injected. ``effects.py`` carries it out."""

from collections.abc import Sequence
from functools import partial

import msgspec

from faultinject import kind_of

from .cluster import Rank
from .effects import Effects
from .history import Injection
from .judge import Judge
from .system.console import console
from .system.kernel import kernel
from .system.signals import halt_if_ended


class Injector:
    """Injects ``faults`` until ``close``, and appends their kinds to ``injected``."""

    def __init__(self, judge: Judge, faults: Sequence[Injection], injected: list[str]) -> None:
        self._judge = judge
        self._faults = faults
        self.injected = injected
        self.effects = Effects(judge)
        self._awaited: dict[str, list[int]] = {}  # the indices of faults, by their point
        self._calls_left: dict[int, int] = {}
        self._is_closed = False
        kernel.on_call = self._count_call
        for index, injection in enumerate(faults):
            if not (index and injection.follows):
                self._arm(index)

    def close(self) -> None:
        self._is_closed = True

    def reached(self, rank: Rank, point: str) -> None:
        """Inject the faults that wait for ``point``. The caller does not return if one of them kills it."""
        if point not in self._awaited:
            return
        for index in list(self._awaited[point]):
            fault = self._faults[index].fault
            target = fault.target()
            is_hit = target.replica in (None, rank.replica)
            if target.name == "rank":
                is_hit = target.value == (rank.replica, rank.position)
            if is_hit and self._judge.observer.newest.step >= (fault.step or 0):
                self._awaited[point].remove(index)
                self._begin(index)
        halt_if_ended()

    def _arm(self, index: int) -> None:
        fault = self._faults[index].fault
        if fault.point:
            self._awaited.setdefault(fault.point, []).append(index)
        else:
            kernel.after(fault.at or 0.0, partial(self._begin, index))

    def _begin(self, index: int) -> None:
        if calls := self._faults[index].calls:
            self._calls_left[index] = calls
        else:
            self._inject(index)

    def _count_call(self) -> None:
        for index in list(self._calls_left):
            self._calls_left[index] -= 1
            if not self._calls_left[index]:
                del self._calls_left[index]
                kernel.after(0.0, partial(self._inject, index))

    def _inject(self, index: int) -> None:
        if self._is_closed:
            return
        fault, wait = self._faults[index].fault, self._faults[index].wait
        if self.effects.has_target(fault):
            console.add("fault", " ".join([msgspec.json.encode(fault).decode(), *wait]))
            self.injected.append(kind_of(fault))
            self.effects.inject(fault, wait)
        if index + 1 < len(self._faults) and self._faults[index + 1].follows:
            self._arm(index + 1)
