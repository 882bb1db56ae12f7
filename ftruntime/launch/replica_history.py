"""Reads from a run's folder when each replica has trained, recovered or been down, for the status page."""

import contextlib
import math
import time
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

from ftruntime.log.clock_names import recorded_clocks
from ftruntime.observe.status import ABSENT, DOWN, replica_state
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.register import Register
from ftruntime.stores import DamagedLog
from ftruntime.stores.durable import LOG, replayed

from .history import read_history

FINISHED: Final = "finished"
Change = tuple[float, list[str]]  # a Unix time, and the state of each replica from then on


class ReplicaHistory(NamedTuple):
    """The ``changes`` that the store's log holds, and a ``note`` on what they lack.

    failures:  the time and the replica of each failure that came before the first change
    """

    changes: list[Change]
    failures: list[tuple[float, int]]
    note: str = ""


class _Track:
    """Collects one replica's states, each with the time at which it began."""

    def __init__(self) -> None:
        self.states: list[tuple[float, str]] = []
        self._member: MemberId | None = None
        self._had_lease = False
        self._committed_at: float | None = None  # the last step of ``_member``

    def see(self, now: float, member: MemberId, state: str, has_committed: bool) -> None:
        if member != self._member or state == DOWN:
            self.end()
        self._had_lease = state != DOWN or (self._had_lease and member == self._member)
        self._member = member
        if has_committed:
            self._committed_at = now
        last = self.states[-1][1] if self.states else ""
        # A replica registers before it takes its lease, and gives that up when the job is over.
        is_expected = state == DOWN and last and (last == FINISHED or not self._had_lease)
        if state != last and not is_expected:
            self.states.append((now, state))

    def end(self) -> None:
        """The store hears of a failure late, and of the whole job's only at the next launch. So a replica
        that has failed counts as down since its last step."""
        if self._committed_at is not None and self.states[-1][1] != FINISHED:
            self.replace_from(self._committed_at, DOWN)
        self._committed_at = None

    def replace_from(self, since: float, state: str) -> None:
        while self.states and self.states[-1][0] >= since:
            self.states.pop()
        self.states.append((since, state))


def replica_history(folder: Path, status: str) -> ReplicaHistory:
    """Return the history of the job in ``folder``, which now has that ``status``."""
    launcher = read_history(folder / "lives")
    failures = [(failure.time, failure.replica) for failure in launcher.failures] if launcher else []
    store = folder / "store"
    has_one_clock = len(recorded_clocks(store, "store")) == 1
    longest_s = math.inf if has_one_clock or not launcher else time.time() - launcher.began
    with contextlib.suppress(OSError, DamagedLog):  # the store is elsewhere, or the status names the damage
        tracks, end_s, is_whole = _tracks(store, status, longest_s)
        changes = list(_merged(tracks, (store / LOG).stat().st_mtime - end_s))
        if is_whole:
            moved = "The job has moved between hosts, so the gaps between its launches are not to scale."
            return ReplicaHistory(changes, [], "" if has_one_clock else moved)
        if changes:
            earlier = [failure for failure in failures if failure[0] < changes[0][0]]
            note = "The store has shortened its log, so only the failures are known of the time before."
            return ReplicaHistory(changes, earlier, note)
    return ReplicaHistory([], failures, "Of the time before this page began, only the failures are known.")


def _tracks(store: Path, status: str, longest_s: float) -> tuple[list[_Track], float, bool]:
    """Replay the log. Return each replica's track, the time of the last entry, and whether none is lost."""
    tracks: list[_Track] = []
    now = 0.0
    stamp: float | None = None
    committed_at = commit = seen = None
    is_whole = True
    for logged_at, register in replayed(store):
        head = register.head
        if logged_at is None:
            is_whole, commit = False, head and head.end
            continue
        # Each launch may have another monotonic clock, which shows as a pause that cannot have been.
        if stamp is not None and 0 <= logged_at - stamp <= longest_s:
            now += logged_at - stamp
        stamp = logged_at
        if head is None or seen == (head.order, list(register.leases)):
            continue
        seen = head.order, list(register.leases)
        is_commit = commit is not None and head.end.round > commit.round
        commit, committed_at = head.end, now if is_commit else committed_at
        tracks += [_Track() for _ in range(len(head.incarnations) - len(tracks))]
        for track, (member, state) in zip(tracks, _states(register, len(tracks)), strict=True):
            track.see(now, member, state, is_commit and member in commit.contributors)
    for track in tracks:
        if status == "dead":
            track.end()
        elif status in ("ended", "stopped"):
            track.replace_from(now if committed_at is None else committed_at, FINISHED)
    return tracks, now, is_whole


def _states(register: Register, replicas: int) -> Iterator[tuple[MemberId, str]]:
    head, view = register.head, register.view()
    assert head is not None
    for replica in range(replicas):  # an earlier launch may have had more
        member = MemberId(replica, head.latest(replica) if replica < len(head.incarnations) else 0)
        yield member, FINISHED if head.finished else replica_state(head, view, member)


def _merged(tracks: list[_Track], offset_s: float) -> Iterator[Change]:
    events = [(at, replica, state) for replica, track in enumerate(tracks) for at, state in track.states]
    states = [ABSENT] * len(tracks)
    for at, group in groupby(sorted(events, key=lambda event: event[0]), key=lambda event: event[0]):
        for _, replica, state in group:
            states[replica] = state
        yield at + offset_s, list(states)
