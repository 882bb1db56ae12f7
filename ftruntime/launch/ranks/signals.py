"""Turns termination signals from users, terminals and schedulers into a graceful stop (docs/cluster.md)."""

import signal
from collections.abc import Callable, Collection
from typing import Final

from ftruntime.wire import Loop

from .parent_death import WARNINGS

INTERRUPTS: Final = (signal.SIGINT, signal.SIGTERM)
POLL_S: Final = 1.0


def after_last_save(
    loop: Loop, seconds: float, is_saving: Callable[[], bool], act: Callable[[], object]
) -> None:
    """Call ``act`` once no rank has been saving for ``seconds``. They end a save that hangs themselves."""

    def wait(left_s: float) -> None:
        if left_s <= 0:
            act()
        else:
            loop.after(min(POLL_S, left_s), lambda: wait(seconds if is_saving() else left_s - POLL_S))

    wait(seconds)


class Insistence:
    """Tells which termination signal asks for an immediate exit: a second Ctrl-C, or Ctrl-C and SIGTERM.

    Other repeats must not cut the save short. Slurm sends SIGTERM twice when it preempts a job, a closing
    terminal sends SIGHUP twice, and a scheduler may send SIGTERM after a warning signal.
    """

    def __init__(self) -> None:
        self._received: set[int] = set()

    def insists(self, number: int) -> bool:
        """Note that the signal ``number`` has arrived, and return whether the process must exit at once."""
        earlier = INTERRUPTS if number == signal.SIGINT else (signal.SIGINT,)
        is_repeat = number in INTERRUPTS and not self._received.isdisjoint(earlier)
        self._received.add(number)
        return is_repeat


def on_notice(loop: Loop, act: Callable[[bool, int], object], passed_on: Collection[int] = ()) -> None:
    """Install handlers that call ``act(insists, number)`` on ``loop`` at each termination signal.

    ``insists`` asks for an immediate exit (see ``Insistence``). ``number`` is the signal for a script without
    a Trainer: the same for Ctrl-C and those ``passed_on``, or else SIGTERM. Under ``nohup``, SIGHUP stays
    ignored.
    """
    insists = Insistence().insists

    def handle(number: int, frame: object) -> None:
        loop.call(
            lambda: act(insists(number), number if number in (*INTERRUPTS, *passed_on) else signal.SIGTERM)
        )

    for number in (*INTERRUPTS, *WARNINGS, *passed_on):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, handle)
