"""Emits one OpenTelemetry span per round, with a child span for each phase. Needs ``fthsdp[observe]``.

The spans go to the tracer provider that the process has set up. Without a provider, they are discarded.
"""

from typing import Any

from ftruntime.protocol.errors import ConfigError

from .observed_event import FAILURES, ObservedEvent

ENDS = {"commit": "committed", "closed": "closed"}
MARKS = (*FAILURES, "sealing", "transient")  # events within a span


class Spans:
    """Turns rounds into OpenTelemetry spans of ``provider``, or the global one. Raises ConfigError if the API
    is missing."""

    def __init__(self, provider: Any = None) -> None:
        try:
            from opentelemetry import trace
        except ImportError:
            raise ConfigError(
                "FTHSDP_SPANS is set, but opentelemetry is not there: pip install 'fthsdp[observe]'"
            ) from None
        self._trace = trace
        self._tracer = trace.get_tracer("fthsdp", tracer_provider=provider)
        self._round: Any = None
        self._phase: Any = None

    def __call__(self, happening: ObservedEvent) -> None:
        at = int(happening.time * 1e9)
        if happening.event in ENDS:
            self._end(at, ENDS[happening.event])
        elif happening.event == "phase":
            self._enter(happening, at)
        elif happening.event in MARKS and self._round is not None:
            self._round.add_event(happening.event, {k: str(v) for k, v in happening.more.items()}, at)

    def _enter(self, happening: ObservedEvent, at: int) -> None:
        if self._phase is not None:
            self._phase.end(at)
        if self._round is None:
            attributes = {
                "fthsdp.replica": happening.replica, "fthsdp.position": happening.position,
                "fthsdp.incarnation": happening.incarnation, "fthsdp.round": happening.round,
                "fthsdp.step": happening.step,
            }  # fmt: skip
            self._round = self._tracer.start_span("fthsdp.round", start_time=at, attributes=attributes)
        within = self._trace.set_span_in_context(self._round)
        name = f"fthsdp.{happening.more['phase']}"
        self._phase = self._tracer.start_span(name, context=within, start_time=at)

    def _end(self, at: int | None, outcome: str) -> None:
        if self._round is not None:
            self._round.set_attribute("fthsdp.outcome", outcome)
        for span in (self._phase, self._round):
            if span is not None:
                span.end(at)
        self._phase = self._round = None

    def close(self) -> None:
        """End the span of the open round."""
        self._end(None, "open")
