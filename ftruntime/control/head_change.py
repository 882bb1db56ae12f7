"""Writes an operator's command into a job's head: through the store's server or, if that is not running,
directly into the store's files."""

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Final

from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.stores import DamagedLog, StoreCallbacks, at_rest
from ftruntime.stores.durable import LOG
from ftruntime.stores.query import Connect, Unreachable, read_store
from ftruntime.wire import Loop

ASK_AGAIN_S: Final = 0.25
ANSWER_S: Final = 10.0
Order = Callable[[Head], Head]  # one of ``protocol.steering``
Outcome = Head | ConfigError | Unreachable


class HeadChange:
    """Replaces the head with ``order(head)`` by compare-and-set, and retries if the head changed meanwhile.

    ``done`` is called once, with the new head or with the reason why there is none. It waits at most
    ``seconds`` for the store.
    """

    def __init__(
        self, loop: Loop, at: Connect, order: Order, done: Callable[[Outcome], object], seconds: float
    ) -> None:
        self._loop = loop
        self._at = at
        self._order = order
        self._done = done
        self._writing = False
        self._over = False
        self._client = at.client(loop, "observer", StoreCallbacks(self._answered))
        self._calls = itertools.count(1)
        loop.after(seconds, self._give_up)
        self._read()

    def _read(self) -> None:
        if not (self._over or self._writing):
            self._client.ask(next(self._calls), s.Read(linearizable=True))
            self._loop.after(ASK_AGAIN_S, self._read)

    def _answered(self, call: int, answer: s.Answer) -> None:
        if isinstance(answer, s.CasDone) and answer.taken and answer.head is not None:
            self._end(answer.head)
        elif isinstance(answer, s.CasDone) or (isinstance(answer, s.View) and not self._writing):
            self._write(answer.head)

    def _write(self, head: Head | None) -> None:
        """Send one compare-and-set that replaces ``head``. It is never repeated blindly, because the store
        may have accepted it already."""
        try:
            changed = self._order(_existing(head))
        except ConfigError as error:
            self._end(error)
            return
        self._writing = True
        self._client.ask(next(self._calls), s.Cas(*_existing(head).order, changed))

    def _give_up(self) -> None:
        reason = self._client.reason or "no answer in time"
        unsure = "; the command may have arrived: see fthsdp status" if self._writing else ""
        self._end(Unreachable(f"the store at {self._at.store} does not answer: {reason}{unsure}"))

    def _end(self, outcome: Outcome) -> None:
        if not self._over:
            self._over = True
            self._client.close()
            self._done(outcome)


def current_head(at: Connect, folder: Path | None) -> tuple[Head, bool]:
    """Return the job's head, and whether its store is being served. Raises ConfigError and Unreachable."""
    if (remains := _unserved(folder)) is not None:
        return _existing(remains.view.head), False
    return _existing(read_store(at)[0].head), True


def change_head(at: Connect, folder: Path | None, order: Order) -> tuple[Head, bool]:
    """Apply the operator command ``order`` to the job's head. If the store's server is not running, edit the
    store's files in the run's ``folder``, if that is given.

    Returns the new head, and whether the store is being served. Raises ConfigError, Unreachable and OSError.
    """
    if folder is not None and _unserved(folder) is not None:
        return at_rest.change_head(folder / "store", lambda head: order(_existing(head))), False
    loop = Loop()
    outcomes: list[Outcome] = []

    def done(outcome: Outcome) -> None:
        outcomes.append(outcome)
        loop.stop()

    HeadChange(loop, at, order, done, ANSWER_S)
    loop.run()
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0], True


def _unserved(folder: Path | None) -> at_rest.Remains | None:
    """Read the store's files in the run's ``folder``. Return None if there are none, or if the store's server
    is still running.
    """
    if folder is None or not (folder / "store" / LOG).exists() or at_rest.is_served(folder / "store"):
        return None
    try:
        return at_rest.remains(folder / "store")
    except (OSError, DamagedLog) as error:
        raise Unreachable(str(error)) from None


def _existing(head: Head | None) -> Head:
    if head is None:
        raise ConfigError("the store knows no job: no replica has joined it yet, or it has lost its data")
    return head
