"""Formats store requests and replies as short lines for failure messages."""

from collections.abc import Iterable
from typing import Any, Final

from conformance.broken import cut
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import Record

SHOWN: Final = 5  # of a list


def line(value: Any) -> str:
    """Describe a request, an answer or a change."""
    match value:
        case s.Read():
            return "read"
        case s.Cas(epoch, version, after):
            return f"swap version {version} of epoch {epoch} for {head(after)}"
        case s.Put(written):
            return f"write {record(written)}"
        case s.RecordChanged(written):
            return f"{record(written)} was written"
        case s.Renew(member, ttl):
            return f"renew the lease of {member} for {ttl:g} s"
        case s.Expire(member):
            return f"end the lease of {member}"
        case s.View(stands, records, leased):
            lists = several("record", map(record, records)), several("lease", map(str, leased))
            return "; ".join((head(stands), *lists))
        case s.CasDone(taken, stands):
            return f"{'taken' if taken else 'refused'}, and {head(stands)} stands"
        case s.PutDone(fenced) | s.Renewed(fenced):
            return "refused: a later life is known" if fenced else "done"
        case s.Expired():
            return "done"
        case s.HeadChanged(stands):
            return f"{head(stands)} stands"
        case s.LeaseChanged(member, live):
            return f"the lease of {member} has {'begun' if live else 'ended'}"
        case Head() | None:
            return head(value)
        case Record():
            return record(value)
        case list() | tuple() if not isinstance(value, MemberId):
            return several("item", map(line, value))
    return cut(str(value))


def head(stands: Head | None) -> str:
    if stands is None:
        return "no head"
    lives = " ".join(str(incarnation) for incarnation, _ in stands.incarnations[:SHOWN])
    return f"head {stands.version} (lives {lives}{' ...' if len(stands.incarnations) > SHOWN else ''})"


def record(written: Record) -> str:
    return f"record {written.member} of round {written.round}"


def several(name: str, lines: Iterable[str]) -> str:
    """Describe a list by its length and its first few items, as in "2 leases: a, b"."""
    found = list(lines)
    if not found:
        return f"no {name}"
    more = f" and {len(found) - SHOWN} more" if len(found) > SHOWN else ""
    return f"{len(found)} {name}{'s' if len(found) > 1 else ''}: {', '.join(found[:SHOWN])}{more}"


def contrast(promised: Any, came: Any, difference: str) -> tuple[str, str]:
    """Return a line for the expected value ``promised``, and one for the actual value ``came``. If the lines
    are equal, ``difference`` is added to the second."""
    one, other = line(promised), line(came)
    return one, f"{other} ({difference})" if one == other else other
