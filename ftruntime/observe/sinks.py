"""Opens and closes a process's monitoring outputs together: its log, metrics and trace spans."""

from __future__ import annotations

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position, Replica

from .log import Log
from .metrics import Metrics
from .observed_event import ObservedEvent
from .settings import Observe
from .spans import Spans


class Sinks:
    """Passes events to the configured log, metrics and spans. Raises ConfigError if one cannot be opened."""

    def __init__(self, wanted: Observe, replica: Replica, position: Position) -> None:
        self.all: list[Log | Metrics | Spans] = []
        if wanted.log:
            try:
                self.all.append(Log(wanted.log, wanted.form))
            except OSError as error:
                raise ConfigError(f"FTHSDP_LOG: {wanted.log} cannot be written: {error.strerror}") from None
        if wanted.metrics_port:
            self.all.append(Metrics(wanted.metrics_host, wanted.metrics_port, replica, position))
        if wanted.spans:
            self.all.append(Spans())

    def __call__(self, happening: ObservedEvent) -> None:
        for sink in self.all:
            sink(happening)

    def close(self) -> None:
        for sink in self.all:
            sink.close()
