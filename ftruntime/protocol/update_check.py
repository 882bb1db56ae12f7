"""Stops a replica whose learning rate or optimizer options differ from the job's (design 3.10).

The rate and the optimizer's options come from each replica's own script, which may have been edited since the
others started. So no leader commits a step until it knows that all contributors have equal settings for its
update. Before the forward pass, the first contributor's leader sends its settings to the next, which passes
them on if it has the same. After two turns of the ring, every leader knows that all are equal.

After a mismatch or a timeout, a leader sends its settings to all other leaders, and each of them does the
same. A replica whose settings differ from the job's then exits for good, and the others repeat the step
without it. The job's settings are those of the replica that has trained longest. Ties go to the most common
settings, and then to the lowest replica number.
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from .effects import Effect, Exit, Send
from .ids import Lineage, MemberId, Round
from .messages import Settings, UpdateSettings
from .plan import Plan

STATES_KEPT: Final = 3  # the state of this replica's step, and later ones that peers have reached


class UpdateCheck:
    """Compares one replica's learning rates and optimizer options with those of its peers. It does nothing in
    a step for which the driver has reported none."""

    def __init__(self) -> None:
        self._own: UpdateSettings | None = None
        self._since: Round = 0  # the first round to which this incarnation contributed
        self._told: frozenset[MemberId] = frozenset()  # empty until this leader turns to all
        self._equal: tuple[Lineage, int] = ("", 0)  # ``result`` and ``equal`` as they have come this far
        self._heard: dict[Lineage, dict[MemberId, UpdateSettings]] = {}

    def announce(self, me: MemberId, plan: Plan, settings: Settings) -> None:
        """Store the optimizer ``settings`` that this replica will use for the step of ``plan``."""
        self._since = self._since or plan.round
        self._own = UpdateSettings(plan.base.lineage, me, self._since, settings)
        self._told = frozenset()

    def heard(self, message: UpdateSettings) -> None:
        self._heard.setdefault(message.lineage, {})[message.member] = message
        if len(self._heard) > STATES_KEPT:
            del self._heard[next(iter(self._heard))]

    def review(self, plan: Plan, out: list[Effect]) -> None:
        """Send this replica's optimizer settings to the next leader in the ring, or after a mismatch or a
        timeout to all contributors that lack them. Exit if they differ from the job's."""
        own = self._own
        if own is None or own.lineage != plan.base.lineage:
            return
        heard = self._heard.get(own.lineage, {})
        if not self._told and all(one.equal and one.settings == own.settings for one in heard.values()):
            self._pass_on(own, plan, out)
            return
        untold = [peer for peer in plan.contributors if peer not in self._told and peer != own.member]
        self._told |= {own.member, *untold}
        out.extend(Send((peer.replica, 0), own) for peer in untold)
        known = self._known(own, plan)
        if len(known) == len(plan.contributors) and not _agree(known):
            if difference := _difference(own, known):
                remedy = "undo the change, or start the whole job again"
                out.append(Exit(f"its update would differ from the job's: {difference}; {remedy}", False))

    def _pass_on(self, own: UpdateSettings, plan: Plan, out: list[Effect]) -> None:
        ring = plan.contributors
        index = ring.index(own.member)
        equal = 1 if index == 0 else 0
        of_left = self._heard.get(own.lineage, {}).get(ring[index - 1])
        if of_left is not None and of_left.result == plan.lineage_after:
            equal = of_left.equal + 1
        if equal <= self._equal_in(plan):
            return
        self._equal = (plan.lineage_after, equal)
        if equal < 2 * len(ring) - 1:  # or the right neighbour knows already that all are equal
            right = ring[(index + 1) % len(ring)]
            out.append(Send((right.replica, 0), replace(own, result=plan.lineage_after, equal=equal)))

    def _equal_in(self, plan: Plan) -> int:
        """Count the consecutive leaders in the ring, up to this one, known to have equal settings."""
        result, equal = self._equal
        return equal if result == plan.lineage_after else 0

    def blocks(self, plan: Plan) -> bool:
        """Whether ``plan`` must not be committed, because a contributor's settings are unknown or differ."""
        own = self._own
        if own is None or own.lineage != plan.base.lineage or self._equal_in(plan) >= len(plan.contributors):
            return False
        known = self._known(own, plan)
        return len(known) < len(plan.contributors) or not _agree(known)

    def repeat(self, plan: Plan, out: list[Effect]) -> None:
        """Resend the settings to all leaders, in case a message was lost. Also forward the peers' settings
        along the ring, because leaders that are not neighbours may be unable to reach each other."""
        own = self._own
        if own is None or not self.blocks(plan):
            return
        self._told = frozenset({own.member})
        ring = plan.contributors
        right = ring[(ring.index(own.member) + 1) % len(ring)]
        others = (one for one in self._known(own, plan) if one.member not in (own.member, right))
        out.extend(Send((right.replica, 0), one) for one in others)

    def _known(self, own: UpdateSettings, plan: Plan) -> list[UpdateSettings]:
        heard = {**self._heard.get(own.lineage, {}), own.member: own}
        return [heard[member] for member in plan.contributors if member in heard]


def _agree(messages: list[UpdateSettings]) -> bool:
    """Whether the ``messages`` agree on every setting. A setting that some replicas lack is no mismatch,
    since another version of torch may add options."""
    pairs = {pair for message in messages for pair in message.settings}
    return len(pairs) == len({name for name, _ in pairs})


def _difference(own: UpdateSettings, known: list[UpdateSettings]) -> str:
    """Name a setting in which ``own`` differs from the job's, or return "" if there is none."""
    votes = Counter(one.settings for one in known)
    by_rank = sorted(known, key=lambda one: (one.since, -votes[one.settings], one.member), reverse=True)
    of_job = {name: (value, one.member.replica) for one in by_rank for name, value in one.settings}
    for name, value in own.settings:
        theirs, replica = of_job[name]
        if theirs != value:
            return f"{name} is {value} here and {theirs} in replica {replica}"
    return ""
