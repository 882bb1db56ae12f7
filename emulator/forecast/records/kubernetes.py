"""Reads node failures from Kubernetes events: ``kubectl get events -A -o json``."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from faultinject.errors import ScheduleError

from .rows import Row

COMMAND = "kubectl get events -A -o json"
# The reasons that take a node or its processes away, and the causes that they are read as. A reason that
# does not say what is wrong with the node stays an unknown cause.
REASONS = {
    "NodeNotReady": "NodeNotReady",
    "NodeNotSchedulable": "host maintenance",
    "Rebooted": "reboot",
    "Shutdown": "host maintenance",
    "TerminationStart": "host maintenance",
    "SystemOOM": "software",
    "OOMKilling": "software",
    "KernelOops": "kernel",
    "KernelDeadlock": "kernel",
    "TaskHung": "kernel",
    "DockerHung": "DockerHung",
    "ContainerdUnhealthy": "ContainerdUnhealthy",
    "KubeletUnhealthy": "KubeletUnhealthy",
    "XidError": "faulty GPU compute",
    "GPUUnhealthy": "faulty GPU compute",
    "NodeShutdown": "host maintenance",
}


class _Object(msgspec.Struct):
    kind: str = ""
    name: str = ""
    host: str = ""


class _Event(msgspec.Struct, rename="camel"):
    """The fields of an event that are read, in both versions of the API."""

    reason: str | None = None
    involved_object: _Object | None = None
    regarding: _Object | None = None
    source: _Object | None = None
    deprecated_source: _Object | None = None
    message: str | None = None
    note: str | None = None
    first_timestamp: str | None = None
    deprecated_first_timestamp: str | None = None
    event_time: str | None = None
    last_timestamp: str | None = None


def is_event(value: Any) -> bool:
    """Whether an object is an event of Kubernetes."""
    return (
        isinstance(value, dict) and "reason" in value and ("involvedObject" in value or "regarding" in value)
    )


def from_json(events: Sequence[Any]) -> Iterator[Row]:
    """Return a row for each event; only failures of nodes have a cause. Raises ScheduleError."""
    try:
        checked = msgspec.convert(events, list[_Event])
    except msgspec.ValidationError as error:
        raise ScheduleError(f"its events are not those of Kubernetes ({error}); run {COMMAND}") from None
    for number, event in enumerate(checked, 1):
        about = event.involved_object or event.regarding or _Object()
        source = event.source or event.deprecated_source or _Object()
        host = about.name if about.kind == "Node" else source.host
        # An event is repeated while the node is away, so its first time is when the node failed.
        first = event.first_timestamp or event.deprecated_first_timestamp
        when = first or event.event_time or event.last_timestamp or ""
        cause = REASONS.get(event.reason or "", "") if host else ""
        if cause == "faulty GPU compute" and (message := event.message or event.note):
            cause = f"{event.reason}: {message}"
        yield Row(number, when, host, cause)
