"""Writes ``FTHSDP_LOG`` on a thread of its own. A stalled disk, or a pipe that nobody reads, would otherwise
block the control thread, and the replica would be ended as hung."""

import queue
from typing import Final

from ftruntime.system.threads import RankThread

from .log import Log
from .messages import say
from .observed_event import ObservedEvent

MAX_WAITING: Final = 10_000  # events; later ones are dropped
DRAIN_S: Final = 1.0


class BackgroundLog:
    """A ``Log`` that never raises, and makes its caller wait only when it is closed."""

    def __init__(self, path: str, form: str) -> None:
        self._path = path
        self._waiting = queue.Queue[ObservedEvent | None]()
        self._has_warned = False
        self._writer = RankThread(target=self._write, args=(form,), name="ft-log", daemon=True)
        self._writer.start()

    def __call__(self, event: ObservedEvent) -> None:
        if self._waiting.qsize() < MAX_WAITING:
            self._waiting.put(event)
        elif not self._has_warned:
            self._has_warned = True
            say(f"FTHSDP_LOG: {self._path} is written too slowly, so it will lack events")

    def _write(self, form: str) -> None:
        try:
            log = Log(self._path, form)
        except OSError as error:
            self._has_warned = True
            say(f"FTHSDP_LOG: {self._path} cannot be written: {error.strerror}; the job runs without it")
            return
        for event in iter(self._waiting.get, None):
            log(event)
        log.close()

    def close(self) -> None:
        self._waiting.put(None)
        self._writer.join(DRAIN_S)
