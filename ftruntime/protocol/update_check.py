"""Stops a replica whose script would make another update from the same sums (design 3.10).

The rate and the optimizer's options come from each replica's own script, which may have been edited since the
others started. So before it computes a step, each contributor's leader sends the settings of the coming
update to the other leaders. One that differs from the job's exits for good. The job's settings are those of
the replica that has trained longest, then those of the majority, then those of the lowest replica.

No vote waits for these messages, so they cost no time. They are sent before the forward pass, a whole step
before any commit. If one is lost, the comparison happens in the next step.
"""

from __future__ import annotations

import copy
from collections import Counter
from typing import Final

from .effects import Effect, Exit, Send
from .ids import Lineage, MemberId, Round
from .messages import Settings, UpdateSettings
from .plan import Plan

STATES_KEPT: Final = 3  # the state of this replica's step, and later ones that peers have reached


class UpdateCheck:
    """The comparison of one leader's update settings with those of its peers."""

    __slots__ = ("_heard", "_own", "_plan", "_since", "_told")

    def __init__(self) -> None:
        self._plan: Plan | None = None
        self._own: UpdateSettings | None = None
        self._since: Round = 0  # the first round to which this incarnation contributed
        self._told: set[MemberId] = set()
        self._heard: dict[Lineage, dict[MemberId, UpdateSettings]] = {}

    def clone(self) -> UpdateCheck:
        other = copy.copy(self)
        other._told = set(self._told)
        other._heard = {lineage: dict(messages) for lineage, messages in self._heard.items()}
        return other

    def announce(self, me: MemberId, plan: Plan, settings: Settings, out: list[Effect]) -> None:
        """Send the settings with which this replica will apply ``plan`` to the other contributors."""
        self._since = self._since or plan.round
        self._plan = plan
        self._own = UpdateSettings(plan.base.lineage, me, self._since, settings)
        self._told = {me}
        for peer in plan.contributors:
            self._tell(peer, out)
        self.heard(self._own, out)

    def heard(self, message: UpdateSettings, out: list[Effect]) -> None:
        """Store a peer's settings. A peer that joins a retried step gets an answer, because a replica that
        keeps its gradients does not announce again."""
        self._heard.setdefault(message.lineage, {})[message.member] = message
        if len(self._heard) > STATES_KEPT:
            del self._heard[next(iter(self._heard))]
        if self._own is not None and self._own.lineage == message.lineage:
            self._tell(message.member, out)
            self._judge(self._own, out)

    def _tell(self, peer: MemberId, out: list[Effect]) -> None:
        if self._own is not None and peer not in self._told:
            self._told.add(peer)
            out.append(Send((peer.replica, 0), self._own))

    def _judge(self, own: UpdateSettings, out: list[Effect]) -> None:
        assert self._plan is not None
        heard = self._heard.get(own.lineage, {})
        if len(heard) < len(self._plan.contributors) or not all(m in heard for m in self._plan.contributors):
            return
        votes = Counter(message.settings for message in heard.values())
        senior = min(
            heard.values(), key=lambda message: (message.since, -votes[message.settings], message.member)
        )
        theirs = dict(senior.settings)
        for name, value in own.settings:
            if theirs.get(name, value) != value:
                reason = (
                    f"its update would differ from the job's: {name} is {value} here and {theirs[name]} in "
                    f"replica {senior.member.replica}; undo the change, or start the whole job again"
                )
                out.append(Exit(reason, restart=False))
                return
