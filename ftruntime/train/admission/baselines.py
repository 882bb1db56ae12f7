"""Decides whether one rank's warm-up agrees with what other new processes have computed. It does no I/O."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from ftruntime.protocol.description import Differences
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.proof import Result, Standard, apart
from ftruntime.protocol.vetting import differing_part

NO_DIFFERENCES: Final = Differences()


class Mismatch(NamedTuple):
    """Names the first stage in which two warm-ups differ, its worst part, and their relative distance."""

    stage: int
    part: int
    distance: float


class WarmUp(msgspec.Struct, frozen=True):
    """Holds what a new process has computed: for one or two ``passes``, a fingerprint of each stage."""

    passes: list[list[Result]]

    @property
    def standards(self) -> list[Standard]:
        """For each stage, how far apart the passes are."""
        return [
            Standard(apart(*results).parts if len(results) > 1 else (), results[0].coarse)
            for results in zip(*self.passes, strict=True)
        ]

    @property
    def has_wrong_matmul(self) -> bool:
        """Whether the device's matmul has missed the CPU's in every pass, which leaves no fingerprint."""
        return not any(stages[0].sketch for stages in self.passes)

    @property
    def is_erratic(self) -> bool:
        return any(standard.is_erratic for standard in self.standards)

    @property
    def is_steady(self) -> bool:
        return all(standard.is_steady for standard in self.standards)

    def mismatch(self, other: WarmUp, found: Differences = NO_DIFFERENCES) -> Mismatch | None:
        """Return where this differs from ``other``, or None if any pass agrees with its counterpart. A script
        may take a rare random branch in one of them."""
        mismatches = [
            self._first_mismatch(own, theirs, other.standards, found)
            for own, theirs in zip(self.passes, other.passes, strict=False)
        ]
        return mismatches[0] if all(mismatches) else None

    def _first_mismatch(
        self, own: list[Result], theirs: list[Result], expected: list[Standard], found: Differences
    ) -> Mismatch | None:
        for stage, measured in enumerate(self.standards):
            if expected[stage].is_erratic:
                break
            part = differing_part(own[stage], measured.noise, theirs[stage], expected[stage], found)
            if part is not None:
                return Mismatch(stage, part, apart(own[stage], theirs[stage]).parts[part])
        return None


class Baseline(msgspec.Struct, frozen=True):
    """The stored warm-ups of one rank of one replica.

    state:     a checksum of the run's initial state, on which they were computed
    accepted:  the one with which the replica was admitted. It stays as long as later starts reproduce it
    pending:   that of a later start, which has not been admitted
    varies:    whether ``accepted`` differed from other replicas' or from itself, and no host was to blame
    """

    state: int | None = None
    accepted: WarmUp | None = None
    pending: WarmUp | None = None
    varies: bool = False

    @property
    def latest(self) -> WarmUp:
        found = self.pending or self.accepted
        assert found is not None
        return found


class Peer(NamedTuple):
    """Holds the baseline of the same rank in a replica that trains, and how this script differs from its."""

    replica: Replica
    baseline: Baseline
    found: Differences = NO_DIFFERENCES


def overruled_by(own: Baseline, replica: Replica, peers: Sequence[Peer], is_late: bool) -> Peer | None:
    """Return a peer whose warm-up shows that the latest of ``own`` is wrong, or None. ``is_late`` says that
    the job has trained while this process started.

    One result against another proves nothing, because a script may seed by replica. Nor does a baseline by
    itself: all replicas miss theirs if the whole job restarts with other code or hardware.
    """
    peers = [peer for peer in peers if not peer.baseline.latest.has_wrong_matmul]
    if peers and own.latest.has_wrong_matmul:
        return peers[0]
    # The first stage depends on no seed or data, so it counts even if the script's gradients vary.
    firsts = [peer._replace(baseline=_first_stage(peer.baseline)) for peer in peers]
    if winner := _outvoted_by(_first_stage(own), replica, firsts, is_late):
        return peers[firsts.index(winner)]
    return _outvoted_by(own, replica, peers, is_late)


def _first_stage(baseline: Baseline) -> Baseline:
    def cut(warm_up: WarmUp | None) -> WarmUp | None:
        return None if warm_up is None else WarmUp([stages[:1] for stages in warm_up.passes])

    return Baseline(baseline.state, cut(baseline.accepted), cut(baseline.pending))


def _outvoted_by(own: Baseline, replica: Replica, peers: Sequence[Peer], is_late: bool) -> Peer | None:
    warm_up = own.latest
    others = [peer for peer in peers if warm_up.mismatch(peer.baseline.latest, peer.found)]
    support = 1 + len(peers) - len(others) if warm_up.is_steady else 0
    for peer in others:
        theirs = peer.baseline
        is_changed = bool(peer.found.edits or peer.found.surroundings)
        if not theirs.latest.is_steady or (own.pending is None and (own.varies or not is_changed)):
            continue
        witnesses = [other.baseline.latest for other in others] + [own.accepted]
        against = sum(one is not None and not one.mismatch(theirs.latest) for one in witnesses)
        # Of two programs, the one that trains wins, then the one that has trained, then the lower replica's.
        is_senior = is_late or (theirs.pending is None, -peer.replica) > (own.pending is None, -replica)
        if against > support or (against == support and is_changed and is_senior and not theirs.varies):
            return peer
    return None
