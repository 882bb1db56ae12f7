"""Accusations: which replicas the next plan excludes, and for how long (design 3.2).

A replica *accuses* a peer that it could not communicate with in a round. An accusation never decides the
round's outcome. It only keeps the same two replicas from making round after round fail.
"""

from collections import Counter
from collections.abc import Collection, Iterable

from .head import Head, Penalty, Quarrel
from .ids import MemberId, Replica, Round
from .record import Record, Stance

FORGET = 32  # rounds after which a served penalty is forgotten
MAX_STRIKES = 6


def accusations(records: Iterable[Record], round: Round) -> dict[Replica, frozenset[Replica]]:
    """Map each replica that voted no in ``round`` to the peers that it accuses, not counting itself."""
    return {
        r.member.replica: frozenset(r.accuses) - {r.member.replica}
        for r in records
        if r.round == round and r.stance is Stance.NO and set(r.accuses) - {r.member.replica}
    }


def quarrels(
    before: Iterable[Quarrel], accused_by: dict[Replica, frozenset[Replica]], live: Collection[Replica]
) -> tuple[Quarrel, ...]:
    """Return the pairs of live replicas that have failed to communicate, ``before`` or in this round."""
    now = {(min(one, peer), max(one, peer)) for one, accused in accused_by.items() for peer in accused}
    return tuple(sorted(pair for pair in {*before, *now} if pair[0] in live and pair[1] in live))


def culprits(
    accused_by: dict[Replica, frozenset[Replica]], before: Collection[Quarrel], live: Collection[Replica]
) -> frozenset[Replica]:
    """Return the replicas to exclude, judging by all failed rounds of this step.

    ``before`` has the pairs of replicas that could not communicate in the earlier rounds. One round cannot
    distinguish a partition from a hang, so the first suspect may be the wrong one. If the step fails again,
    the replica that is in the most failed pairs is excluded, and this is repeated until no pair remains (!).
    Otherwise a replica that reaches the store but no peer would get its neighbours excluded one by one.
    """
    if not before or not accused_by:
        return blamed(accused_by)
    left, out = set(quarrels(before, accused_by, live)), set()
    accusers = _accusers(accused_by)
    while left:
        count = Counter(replica for pair in left for replica in pair)
        worst = max(count, key=lambda replica: (count[replica], accusers.get(replica, 0), replica))
        out.add(worst)
        left = {pair for pair in left if worst not in pair}
    return frozenset(out)


def blamed(accused_by: dict[Replica, frozenset[Replica]]) -> frozenset[Replica]:
    """Return the replicas to exclude, judging by the accusations of one round.

    An accused replica is excluded if it accuses nobody. If it accuses a third replica, it is only passing on
    a stall, and stays. If two replicas accuse each other, the one with more accusers is excluded, or on a tie
    the one with the higher id. If the accusations form a cycle and these rules exclude nobody, the most
    accused replica is excluded, with the same tie-break.
    """
    accusers = _accusers(accused_by)
    guilty: set[Replica] = set()
    for accuser, accused in accused_by.items():
        for peer in accused:
            theirs = accused_by.get(peer, frozenset())
            if accuser in theirs:
                guilty.add(_worse(accusers, (accuser, peer)))
            elif not theirs:
                guilty.add(peer)
    if not guilty and accusers:
        guilty.add(_worse(accusers, accusers))
    return frozenset(guilty)


def punish(
    penalties: tuple[Penalty, ...], guilty: Iterable[MemberId], round: Round, kept: Collection[MemberId] = ()
) -> tuple[Penalty, ...]:
    """Return ``penalties`` with one more strike (offence) in ``round`` for each of ``guilty``, and without
    those that expired ``FORGET`` rounds ago, except for the members in ``kept``."""
    strikes = {p.member: p for p in penalties if p.until + FORGET > round or p.member in kept}
    for member in guilty:
        old = strikes.get(member)
        count = min((old.strikes if old else 0) + 1, MAX_STRIKES)
        strikes[member] = Penalty(member, round + (1 << count), count)
    return tuple(strikes[member] for member in sorted(strikes))


def has_penalty(head: Head, member: MemberId) -> bool:
    """Whether ``member`` was blamed so recently that the head still remembers it."""
    return any(penalty.member == member for penalty in head.penalties)


def is_stalled(penalty: Penalty, record: Record | None) -> bool:
    """Whether the member is still computing a round for which it was blamed.

    Only the member's ``record`` can show this. Its leader keeps responding while a rank is stalled, so the
    member otherwise looks as if it had recovered.
    """
    return record is not None and 0 < record.stalled < penalty.until


def reconsider(
    penalties: tuple[Penalty, ...], out: Collection[Replica], known: Iterable[Quarrel], round: Round
) -> tuple[Penalty, ...]:
    """Return ``penalties`` with their expiry adjusted to the latest choice of culprits, ``out``.

    The replicas in ``out`` stay excluded in ``round + 1``. ``known`` has the pairs that could not communicate
    in this step. A replica that is in such a pair but not in ``out`` may rejoin in ``round + 1``.
    """
    quarrelled = {replica for pair in known for replica in pair}
    found = []
    for member, until, strikes in ((p.member, p.until, p.strikes) for p in penalties):
        if member.replica in out:
            until = max(until, round + 2)
        elif member.replica in quarrelled:
            until = min(until, round + 1)
        found.append(Penalty(member, until, strikes))
    return tuple(found)


def _accusers(accused_by: dict[Replica, frozenset[Replica]]) -> Counter[Replica]:
    return Counter(peer for accused in accused_by.values() for peer in accused)


def _worse(accusers: dict[Replica, int], among: Iterable[Replica]) -> Replica:
    return max(among, key=lambda replica: (accusers.get(replica, 0), replica))
