"""Opens and closes a process's monitoring outputs together: its log, metrics and trace spans."""

import contextlib
from collections.abc import Callable

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position, Replica

from ._background_log import BackgroundLog
from .messages import say
from .metrics import Metrics
from .observed_event import ObservedEvent
from .settings import Observe
from .spans import Spans


class Sinks:
    """Passes events to the configured log, metrics and spans. One that fails gets a warning and no more
    events, because the job is worth more than its monitoring."""

    def __init__(self, wanted: Observe, replica: Replica, position: Position) -> None:
        self.all: list[BackgroundLog | Metrics | Spans] = []
        if wanted.log:
            self.all.append(BackgroundLog(wanted.log, wanted.form))
        if wanted.metrics_port:
            self._open(lambda: Metrics(wanted.metrics_host, wanted.metrics_port, replica, position))
        if wanted.spans:
            self._open(Spans)

    def _open(self, make: Callable[[], Metrics | Spans]) -> None:
        try:
            self.all.append(make())
        except ConfigError as error:
            say(f"{error}; this rank trains without that")

    def __call__(self, happening: ObservedEvent) -> None:
        for sink in self.all:
            try:
                sink(happening)
            except Exception as error:  # spans run the user's processors
                say(f"this rank trains on without its {type(sink).__name__.lower()}: {error!r}")
                self.all = [other for other in self.all if other is not sink]

    def close_log(self) -> None:
        """Write the last events of a process that exits at once, and has no time to stop a server."""
        for sink in self.all:
            if isinstance(sink, BackgroundLog):
                sink.close()

    def close(self) -> None:
        for sink in self.all:
            with contextlib.suppress(Exception):
                sink.close()
