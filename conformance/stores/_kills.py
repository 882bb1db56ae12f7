"""Kills a client in the middle of its writes, and checks that the store is whole afterwards.

A write is torn only within microseconds, which kills at random times seldom hit. So a first process records
the places at which the back end's Python code calls a native function, such as ``open`` or ``send``, and each
later one is killed as one of these calls returns. Kills at random times reach the inside of such a call.
"""

import os
import signal
import sys
import threading
import time
import traceback
from itertools import islice
from types import FrameType
from typing import Any, Final, NamedTuple, TypeAlias

from conformance.broken import hold
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head, successor
from ftruntime.protocol.ids import MemberId
from ftruntime.stores import RankEndpoint
from ftruntime.wire import Endpoint

from . import describe
from ._watching import hold_known
from .member import Connect, Member, Place, Served
from .values import TTL, cas, record

Site: TypeAlias = tuple[str, ...]  # a native function, and the lines that have led to its call
FRAMES: Final = 4  # of a site
# Neither calls from these packages nor calls into those modules can change a store.
CALLERS: Final = frozenset({"conformance", "ftruntime", "threading", "queue", "selectors", "contextlib"})
PURE: Final = frozenset({"builtins", "sys", "time", "math", "re", "msgspec", "collections", "_thread"})
VICTIM, SURVIVOR = 1, 0  # replicas


class Traced(NamedTuple):
    """Describes the writes of a process that was not killed."""

    sites: list[Site]
    seconds: float
    needs_torch: bool


class _Victim:
    """The client of the process that is killed. It follows the native calls of all of its threads."""

    def __init__(self) -> None:
        self.member: Member | None = None
        self.sites: dict[Site, None] = {}
        self.is_writing = False
        self.fatal: Site | None = None

    def profile(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "c_return" and self.is_writing and (site := _site(frame, function)):
            if site == self.fatal:
                os.kill(os.getpid(), signal.SIGKILL)
            self.sites[site] = None


_victim = _Victim()


def _site(frame: FrameType, function: Any) -> Site:
    module = function.__module__ or type(function.__self__).__module__
    if module.partition(".")[0] in PURE or frame.f_globals.get("__name__", "").partition(".")[0] in CALLERS:
        return ()
    stack = islice(traceback.walk_stack(frame), FRAMES)
    return (function.__name__, *(f"{os.path.basename(at.f_code.co_filename)}:{line}" for at, line in stack))


def connect_victim(connect: Connect, endpoint: Endpoint, patience_s: float) -> s.View:
    """Connect the client that ``write_turn`` uses, and return the store's content."""
    threading.setprofile(_victim.profile)  # before the back end starts its threads
    sys.setprofile(_victim.profile)
    _victim.member = Place(Served(endpoint, connect), patience_s).member(watches=False)
    return _victim.member.read()


def write_turn(before: Head, turn: int, kill_at: Site | float | None) -> Traced:
    """Make one write of each kind. The process dies at the site ``kill_at``, or after so many seconds."""
    member, begin = _victim.member, time.monotonic()
    assert member is not None, "connect_victim comes first"
    if isinstance(kill_at, float):
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # ends it like SIGKILL, also inside a native call
        signal.setitimer(signal.ITIMER_REAL, kill_at)
    else:
        _victim.fatal = kill_at
    _victim.is_writing = True
    member.ask(cas(before, successor(before, round=2 * turn)))
    member.client.announce(RankEndpoint(VICTIM, 0, turn, Endpoint("127.0.0.1", 1)))
    member.ask(s.Put(record(VICTIM, 1, turn)))
    member.ask(s.Renew(MemberId(VICTIM, 1), TTL))
    member.ask(s.Expire(MemberId(VICTIM, 1)))
    _victim.is_writing = False
    return Traced(list(_victim.sites), time.monotonic() - begin, "torch" in sys.modules)


def moment(kill_at: Site | float | None) -> str:
    if isinstance(kill_at, tuple):
        return f"as {kill_at[0]}() returned to {', called from '.join(kill_at[1:])}"
    return "after its writes" if kill_at is None else f"{1000 * kill_at:.2f} ms into its writes"


def hold_whole(member: Member, before: Head, turn: int) -> Head:
    """Raise Broken unless ``member`` can write, reads what it wrote before the kill in ``turn``, and has
    heard of exactly what the victim has changed. Return the head for the next turn."""
    view, theirs = member.read(), successor(before, round=2 * turn)
    stands = describe.head(view.head)
    hold(view.head in (before, theirs), f"{describe.head(before)}, or the one after", stands)
    hold(record(SURVIVOR, 1, turn - 1) in view.records, "the records of others stay", describe.line(view))
    member.insist(s.Put(later := record(SURVIVOR, 1, turn)))
    hold_known(member, member.read, s.RecordChanged(later))
    for expected in (before, theirs):  # a server may carry out the victim's swap only now
        own = successor(expected, round=2 * turn + 1)
        if member.insist(cas(expected, own)).head == own:
            break
    hold(member.read().head == own, "a swap of the head that stands is taken", "it was refused")
    member.heard([s.HeadChanged(own)])
    is_true = expected == theirs or s.HeadChanged(theirs) not in member.changes
    hold(is_true, "a watcher hears only of heads that have stood", "it heard of one that was never stored")
    return own
