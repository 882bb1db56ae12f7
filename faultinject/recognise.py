"""Maps the events and effects of a rank to the named fault points (``points.py``).

Every driver sees a rank's incoming events and outgoing effects, so one table serves both the emulator and
real processes. None of this code runs unless a driver asks for points.
"""

from collections.abc import Callable
from typing import Any, Final

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.leaving import GROWS
from ftruntime.protocol.rank import Rank

SPOILT: Final = "a chunk does not fit its checksum"  # why a transfer failed, in a driver's words
Name = str | Callable[[Any], str]  # of the point, or what gives it; "" for none


def point_of_event(rank: Rank, event: e.Event) -> str:
    """Return the fault point that ``rank`` reaches just before it handles ``event``, or "" if none."""
    if type(event) is e.TimerFired:
        name = f"timer.{event.name}"
        return name if name in TIMERS and rank.awaits(event.name, event.tag) else ""
    if type(event) is e.PeerLost:
        own = event.peer == rank.member.me.replica
        return _LOST.get(event.reason, "link.tree_reset" if own else "link.lost")
    found = _HEARD.get(type(event), "")
    return found if isinstance(found, str) else found(event)


def point_of_effect(rank: Rank, effect: f.Effect) -> str:
    """Return the fault point that ``rank`` reaches just before ``effect`` is carried out, or "" if none."""
    found = _EFFECTS.get(type(effect), "")
    return found if isinstance(found, str) else found(rank, effect)


def _sent(rank: Rank, effect: f.Send) -> str:
    name = _MESSAGES.get(type(effect.message), "")
    return name if isinstance(name, str) else name(effect.message)


def _noted(rank: Rank, note: f.Note) -> str:
    shrunk = rank.leader is not None and rank.leader.layout is not None
    return (_NOTES_WHILE_SHRUNK if shrunk else _NOTES).get(note.what, "")


def _exited(rank: Rank, exit: f.Exit) -> str:
    if exit.reason == GROWS:
        return "grow.exit"
    return "exit.restart" if exit.restart else "exit.for_good"


def _asked(rank: Rank, effect: f.StoreCall) -> str:
    leader = rank.leader
    assert leader is not None and isinstance(effect.request, s.Request), "only leaders talk to the store"
    return point_of_request(leader.session.client.head, effect.request)


def point_of_request(head: Head | None, request: s.Request) -> str:
    """Return the fault point of a request to the store, or "". ``head`` is the head that it starts from."""
    if isinstance(request, s.Cas):
        return _change(head, request.head)
    if isinstance(request, s.Put) and request.record.growing:
        return "grow.put"
    return _REQUESTS.get(type(request), "")


def _change(before: Head | None, after: Head) -> str:
    """Return the fault point, such as "store.commit", for replacing the head ``before`` with ``after``."""
    if after.status is Status.LOST:
        return "store.suspend"
    if before is None or after.version == 1:
        return "store.found"
    if after.epoch != before.epoch:
        return "store.rebuild"
    if after.status is not before.status:
        return "store.recover" if after.status is Status.RECOVERING else "store.rollback"
    if after.round != before.round:
        return "store.commit" if after.end.round == before.round else "store.close"
    return "store.register" if after.incarnations != before.incarnations else "store.checkpoint"


def _answered(event: e.StoreAnswer) -> str:
    answer = event.answer
    if isinstance(answer, s.CasDone):
        return "store.taken" if answer.taken else "store.beaten"
    return "store.fenced" if getattr(answer, "fenced", False) else ""


TIMERS: Final = frozenset(
    f"timer.{name}" for name in "store close grace rest round late silent order roll chunk range".split()
)
_REQUESTS: dict[type[Any], str] = {s.Read: "store.read", s.Put: "store.put", s.Renew: "store.renew"}
_NOTES = {
    "voted": "leader.voted",
    "sealing": "leader.sealing",
    "sealed": "leader.sealed",
    "refused": "leader.refused",
    "store-lost": "leader.bereft",
    "not-yet": "leader.not_yet",
}
_NOTES_WHILE_SHRUNK = _NOTES | {
    "shrunk": "shrunk.registered",
    "begin": "shrunk.begin",
    "apply": "shrunk.apply",
}
_LOST = {
    "connection reset": "link.lost",
    "connection refused": "link.refused",
    "the connection was reset": "link.broken",
    "no fresh connection": "link.broken",
}
_MESSAGES: dict[type[Any], Name] = {
    m.Begin: "tree.begin",
    m.Enlist: "tree.enlist",
    m.Outcome: lambda said: "tree.apply" if said.verdict is m.Verdict.APPLY else "tree.drop",
    m.Seal: "tree.seal",
    m.StartFetch: lambda said: "tree.restore" if said.checkpoint else "tree.fetch",
    m.StopFetch: "tree.stop_fetch",
    m.Install: "tree.install",
    m.WriteCheckpoint: "tree.checkpoint",
    m.RollCall: "tree.roll_call",
    m.Vote: lambda said: "vote.yes" if said.yes else "vote.no",
    m.Sealed: lambda said: "seal.whole" if said.complete else "seal.lacking",
    m.Done: "order.done",
    m.Fetched: lambda said: "fetched.whole" if said.ok else "fetched.failed",
    m.Prepared: "prepared",
    m.Join: "ring.join",
    m.Ack: "ring.ack",
    m.Probe: "ring.probe",
    m.Waiting: "ring.waiting",
    m.TapAck: lambda said: "tap.ack" if said.count else "tap.ask",
    m.TapEnd: "tap.end",
    m.RangeRequest: "fetch.ask",
    m.NotHere: "fetch.refused",
}
_HEARD: dict[type[Any], Name] = {
    e.BucketReady: "compute.bucket",
    e.Applied: "apply.done",
    e.Measured: "round.measured",
    e.Transient: lambda event: "link.spoilt" if event.reason == SPOILT else "link.transient",
    e.Reconnected: "link.reconnected",
    e.LocalError: "device.failed",
    e.Restored: lambda event: "restore.done" if event.ok else "restore.failed",
    e.Warm: "start.warm",
    e.Saved: lambda event: "checkpoint.saved" if event.ok else "checkpoint.failed",
    e.StoreAnswer: _answered,
    e.Watched: "store.news",
    e.Grow: "grow.asked",
    e.Leave: "operator.leave",
}
_EFFECTS: dict[type[Any], str | Callable[[Rank, Any], str]] = {
    f.Send: _sent,
    f.StoreCall: _asked,
    f.SetTimer: lambda rank, timer: "store.commit" if timer.name == "turn" else "",
    f.Note: _noted,
    f.PostTap: "tap.post",
    f.StoreTap: "tap.store",
    f.Reconnect: "ring.reconnect",
    f.Connect: "start.connect",
    f.Launch: lambda rank, launch: "compute.reuse" if launch.reuse else "compute.launch",
    f.Hold: "hold.begin",
    f.Abort: "round.abort",
    f.Measure: "round.reduced",
    f.Apply: "apply.begin",
    f.Drop: "round.drop",
    f.Freeze: "donor.freeze",
    f.Release: "donor.release",
    f.SendRange: "donor.send",
    f.Stage: "fetch.stage",
    f.Unstage: "fetch.unstage",
    f.Restore: "restore.begin",
    f.InstallStaged: "install.begin",
    f.WarmUp: "start.warm_up",
    f.SaveShard: "checkpoint.save",
    f.Exit: _exited,
}
