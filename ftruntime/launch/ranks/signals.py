"""Turns the signals with which users, terminals and schedulers end a job into a notice (docs/launch.md)."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Final

from ftruntime.wire import Loop

from .parent_death import WARNINGS

INTERRUPTS: Final = (signal.SIGINT, signal.SIGTERM)


def on_notice(loop: Loop, act: Callable[[bool], object]) -> None:
    """Call ``act(insists)`` on the loop at each such signal.

    Only a second interrupt insists. A closing terminal sends SIGHUP twice, and a scheduler's SIGTERM may
    follow its warning, and neither must cut the save short. Under ``nohup``, SIGHUP stays ignored.
    """
    interrupts = 0

    def received(number: int) -> None:
        nonlocal interrupts
        interrupts += number in INTERRUPTS
        act(number in INTERRUPTS and interrupts > 1)

    for number in (*INTERRUPTS, *WARNINGS):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda number, frame: loop.call(lambda: received(number)))
