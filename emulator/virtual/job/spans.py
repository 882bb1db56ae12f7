"""Each replica's phases as spans for a trace viewer, derived from its leader's reports."""

from collections.abc import Callable

from ftruntime.protocol.ids import Replica

OnSpan = Callable[[Replica, str, float, float, dict[str, object]], None]


class Spans:
    """Tracks each replica's open spans. At a span's end it calls
    ``on_span(replica, name, start, end, args)``."""

    def __init__(self, on_span: OnSpan | None) -> None:
        self._on_span = on_span
        self._open: dict[tuple[Replica, str], tuple[float, dict[str, object]]] = {}

    def begin(self, replica: Replica, name: str, now: float, **args: object) -> None:
        """Open the span, unless it is open already."""
        if self._on_span is not None:
            self._open.setdefault((replica, name), (now, args))

    def end(self, replica: Replica, name: str, now: float) -> None:
        """Close the span if it is open. A leader's ring may have run a little ahead of ``now``."""
        begun = self._open.pop((replica, name), None)
        if begun is not None and self._on_span is not None:
            self._on_span(replica, name, begun[0], max(begun[0], now), begun[1])

    def follow(self, replica: Replica, last: str, name: str, now: float, **args: object) -> None:
        """End the span ``last``, and begin the span ``name`` at the same time."""
        self.end(replica, last, now)
        self.begin(replica, name, now, **args)

    def restart(self, replica: Replica, now: float) -> None:
        """Note that the replica's processes have ended or are being ended."""
        self.end_all(replica, now)
        self.begin(replica, "restart", now)

    def end_all(self, replica: Replica, now: float) -> None:
        """End all open spans of ``replica``."""
        for key in [k for k in self._open if k[0] == replica]:
            self.end(key[0], key[1], now)
