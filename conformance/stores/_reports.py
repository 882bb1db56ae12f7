"""Checks what ``fthsdp status`` gets from a store."""

import time
from collections.abc import Sequence

from msgspec.structs import replace

from conformance.broken import Broken, cut
from ftruntime.observe import Report
from ftruntime.protocol import store as s
from ftruntime.stores import StoreUnavailable, ThreadedClient

from . import describe
from .member import Member


def reports(step: int) -> list[Report]:
    """Return a report of each source of a job with two replicas."""
    sources = [*((name, replica) for name in ("launcher", "leader") for replica in (0, 1)), ("job", -1)]
    return [Report(name, replica, 1, time.time(), "running", step) for name, replica in sources]


def hold_looked(
    observer: ThreadedClient, member: Member, view: s.View, newest: Sequence[Report], patience_s: float
) -> None:
    """Raise Broken unless ``observer.look()`` comes to give ``view`` and the ``newest`` reports. ``member``
    publishes these again and again, because a report may be lost."""
    end = time.monotonic() + patience_s
    while True:
        for report in newest:
            member.client.publish(report)
        member.read()
        if not (came := _wrong_look(observer, view, newest)):
            return
        if time.monotonic() > end:
            raise Broken(f"look() gives {describe.line(view)}; and {_listed(newest)}", came)
        member.wait(0.1)


def _wrong_look(observer: ThreadedClient, view: s.View, newest: Sequence[Report]) -> str:
    try:
        shown, kept = observer.look()
        found = sorted((replace(report, age_s=None) for report in kept), key=lambda report: report.key)
    except StoreUnavailable as away:
        return away.reason
    except Exception as error:
        came = f"{type(error).__name__}: {cut(str(error))}"
        raise Broken("look() returns a view and the reports, for fthsdp status", came) from error
    is_right = shown == view and found == sorted(newest, key=lambda report: report.key)
    return "" if is_right else f"{describe.line(shown)}; and {_listed(found)}"


def _listed(found: Sequence[Report]) -> str:
    return describe.several("report", (f"{one.source} {one.replica} at step {one.step}" for one in found))
