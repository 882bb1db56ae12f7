"""Turns termination signals from users, terminals and schedulers into a graceful stop (docs/launch.md)."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Final

from ftruntime.wire import Loop

from .parent_death import WARNINGS

INTERRUPTS: Final = (signal.SIGINT, signal.SIGTERM)


def on_notice(loop: Loop, act: Callable[[bool], object]) -> None:
    """Install handlers that call ``act(insists)`` on ``loop`` at each termination signal, such as SIGTERM.

    ``insists`` asks for an immediate exit, and is true only from the second SIGINT (Ctrl-C) or SIGTERM on.
    Other repeats must not cut the save short: a closing terminal sends SIGHUP twice, and a scheduler may send
    SIGTERM after a warning signal. Under ``nohup``, SIGHUP stays ignored.
    """
    interrupts = 0

    def received(number: int) -> None:
        nonlocal interrupts
        interrupts += number in INTERRUPTS
        act(number in INTERRUPTS and interrupts > 1)

    for number in (*INTERRUPTS, *WARNINGS):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda number, frame: loop.call(lambda: received(number)))
