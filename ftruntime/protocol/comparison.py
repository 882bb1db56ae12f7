"""Checks that the ranks of one position hold the same bits before their gradients count (design 3.10).

Equal lineage means equal bits, unless a memory or processor fault has silently changed one. So in every
``compare_every``-th step a contributor's rank checksums each part of its base state while it trains, and
sends the result to its peers in the other replicas. It votes yes only when it has all of theirs.

    checksums received                           verdict    what the rank does
    -------------------------------------------  ---------  --------------------------------------------
    not all, and nothing that differs from most  OPEN       waits; the round goes on meanwhile
    not all, and nothing else was missing for    OPEN       votes no, and accuses silent peers: the step
    two chunk time-outs; or that peer is lost                is tried again without it
    all, and they are alike                      ALIKE      votes normally
    most are alike, it is one of them, and a     PEER       votes no, and accuses that peer: the step is
    peer is not                                             tried again without it
    most are alike, and it is none of them       SELF       votes no, and exits when the round is given up:
                                                            its replica returns with the majority's state
    all, no more than half are alike, and the    SPLIT      votes no, and exits for good when the round is
    states differ                                           given up: else several models are trained
    the same, but only gradients differ          UNDECIDED  warns, and votes normally: kernels may not be
                                                            deterministic

With a majority, gradients from a corrupt state are therefore never applied. A bit that flips later in the
round is found by the next comparison.

A GPU may also compute wrong results from a correct state. So in every ``recompute_every``-th step all
contributors first compute the same microbatch, and the checksums of its gradients are compared in the same
way. This tests every GPU. It takes no longer than testing one replica, which the others would have to wait
for. A replica that could not read one of those samples sends zeros, and then only states are compared.
"""

import enum

from .description import some
from .effects import Checksum, Effect, Recompute, Send, SetTimer
from .ids import Lineage, MemberId, Position, Replica, Round
from .ledger import SampleRange
from .messages import Checksums
from .plan import Plan

EARLY = 2  # future base states for which peers' checksums are buffered
WIDTH = 8  # bytes of one part's checksum
GRADIENT = "the recomputed gradient"
FIRST_STEPS = (1, 4, 16, 64)  # also compared: most mistakes of a script show at once


class Verdict(enum.IntEnum):
    OPEN = 0
    ALIKE = 1
    PEER = 2
    SELF = 3
    UNDECIDED = 4
    SPLIT = 5


class Comparison:
    """Compares a rank's checksums with those of its peers in other replicas, once in ``every`` steps.

    verdict:  the result for the newest round that is compared (see the module's table)
    accused:  members that differ from the majority, or whose checksums are overdue
    reason:   a description of the problem; "" if none is known
    """

    def __init__(
        self,
        every: int,
        me: MemberId,
        position: Position,
        recompute_every: int = 0,
        microbatch: int = 1,
    ) -> None:
        self._every, self._me, self._position = every, me, position
        self._plan: Plan | None = None  # of the newest round that is compared
        self._recompute_every, self._microbatch = recompute_every, microbatch
        self._recomputing: Lineage = ""  # the state on which the microbatch was last asked for
        self._state_sums = self._gradient_sums = b""  # this rank's own; empty while they are not there
        self._names: tuple[str, ...] = ()
        self._by_state: dict[Lineage, dict[MemberId, bytes]] = {}
        self._alike_at = self._gradients_alike_at = self._awaited = -1
        self._failed_links: tuple[Replica, ...] = ()  # the peer of each failure in the newest round
        self._reported = ""  # ranks and parts of the last undecided mismatch that was reported
        self.verdict = Verdict.OPEN
        self.accused: tuple[MemberId, ...] = ()
        self.reason = ""

    @property
    def round(self) -> Round:
        """The newest round that is compared; -1 if there was none yet."""
        return -1 if self._plan is None else self._plan.round

    def concerns(self, plan: Plan) -> bool:
        """Whether states or gradients of this round's contributors are compared."""
        return self._states_due(plan) or _due(plan, self._recompute_every)

    def _states_due(self, plan: Plan) -> bool:
        return _due(plan, 1 if self._every and plan.base.step in FIRST_STEPS else self._every)

    def blocks_yes(self, plan: Plan) -> bool:
        """Whether this rank must not vote yes, as the checksum comparison is pending or found a fault."""
        return self.round == plan.round and self.verdict not in (Verdict.ALIKE, Verdict.UNDECIDED)

    @property
    def silent(self) -> tuple[MemberId, ...]:
        """Contributors whose checksums of the newest round are missing, while the verdict is open."""
        if self._plan is None or self.verdict is not Verdict.OPEN:
            return ()
        checksums = self._by_state[self._plan.base.lineage]
        return tuple(member for member in self._plan.contributors if member not in checksums)

    def wait(self, seconds: float, out: list[Effect]) -> None:
        """Start the timeout for peers' checksums, once a round (!), if this rank already has its own."""
        if self._awaited < self.round and self.silent and self._me not in self.silent:
            self._awaited = self.round
            out.append(SetTimer("checksums", self.round, seconds))

    def waited(self, round: Round) -> bool:
        """Accuse the peers whose checksums of ``round`` have timed out, and return whether there are any."""
        if self._plan is None or self.round != round or not self.silent:
            return False
        self.accused, ranks = self.silent, ", ".join(map(self._rank, self.silent))
        self.reason = f"no checksums of step {self._plan.base.step} came from {ranks}"
        return True

    def lost(self, peer: MemberId, reason: str) -> bool:
        """Accuse the lost ``peer`` if its checksums are still missing, and return whether they are."""
        if peer not in self.silent:
            return False
        self.accused, self.reason = (peer,), f"replica {peer.replica} is lost: {reason}"
        return True

    def recompute(self, plan: Plan, out: list[Effect]) -> None:
        """Order the test microbatch whose gradients all contributors compare, if it is due. Call this before
        ``begin``. The decision depends only on plans, never on this rank's results, because all ranks of a
        replica must compute together."""
        base = plan.base
        if _due(plan, self._recompute_every) and self._recomputing != base.lineage:
            self._recomputing, self._gradient_sums = base.lineage, b""
            cursor = min(base.ledger)  # the next samples of the stream that is furthest behind
            out.append(Recompute(plan, SampleRange(base.ledger.index(cursor), cursor, self._microbatch)))

    def begin(self, plan: Plan, out: list[Effect]) -> None:
        """Begin the comparison for ``plan`` if one is due. A retry sends the known checksums again."""
        if not self.concerns(plan):
            return
        self._plan, lineage = plan, plan.base.lineage
        self._by_state = {lineage: self._by_state.get(lineage, {})}
        self._failed_links = ()
        if self._me in self._by_state[lineage]:
            self._tell_all(plan, out)
        else:
            self._state_sums, self._names = b"", ()
            if self._states_due(plan):
                out.append(Checksum(lineage))
        self._judge(plan)

    def summed(self, lineage: Lineage, sums: bytes, names: tuple[str, ...], out: list[Effect]) -> None:
        """Store the checksums of this rank's state ``lineage``: ``WIDTH`` bytes for each of ``names``."""
        plan = self._plan
        if plan is not None and plan.base.lineage == lineage:
            self._state_sums, self._names = sums, names
            self._send_if_whole(plan, out)

    def recomputed(self, lineage: Lineage, sums: bytes, out: list[Effect]) -> None:
        """Store this rank's gradient checksums for the test microbatch: ``WIDTH`` bytes for each bucket."""
        plan = self._plan
        if plan is not None and plan.base.lineage == lineage:
            self._gradient_sums = sums
            self._send_if_whole(plan, out)

    def _send_if_whole(self, plan: Plan, out: list[Effect]) -> None:
        parts = (
            (self._states_due(plan), self._state_sums),
            (_due(plan, self._recompute_every), self._gradient_sums),
        )
        due = [sums for wanted, sums in parts if wanted]
        if all(due):
            self._by_state[plan.base.lineage][self._me] = b"".join(due)
            self._tell_all(plan, out)
            self._judge(plan)

    def heard(self, message: Checksums) -> None:
        """Store a peer's checksums. They may arrive before this rank begins the round."""
        own = None if self._plan is None else self._plan.base.lineage
        early = [lineage for lineage in self._by_state if lineage != own]
        if message.lineage not in self._by_state and len(early) >= EARLY:
            del self._by_state[early[0]]
        self._by_state.setdefault(message.lineage, {})[MemberId(message.replica, message.incarnation)] = (
            message.sums
        )
        if self._plan is not None and own == message.lineage:
            self._judge(self._plan)

    def may_resend(self, replica: Replica, retries: int) -> bool:
        """Count a failure of the link to ``replica``, and return whether to send it the checksums again.

        A link that stays dead gets only ``retries`` new connections in a round, and at least one.
        """
        peers = () if self._plan is None else self._plan.contributors
        if all(peer.replica != replica for peer in peers) or self._failed_links.count(replica) >= max(
            1, retries
        ):
            return False
        self._failed_links += (replica,)
        return True

    def tell_again(self, replica: Replica, out: list[Effect]) -> None:
        """Resend the checksums after reconnecting to ``replica``: messages in flight may be lost."""
        for peer in () if self._plan is None else self._plan.contributors:
            if peer.replica == replica:
                self._tell(peer, out)

    def replaced(self) -> None:
        """Forget this rank's checksums, because another state was installed (!). Those of peers are kept,
        because they may belong to a future state."""
        self._recomputing = ""
        for checksums in self._by_state.values():
            checksums.pop(self._me, None)

    def remark(self) -> str:
        """Return the warning for a mismatch without a majority, or "" if there is none or it is a repeat."""
        if self.verdict is Verdict.ALIKE:
            self._reported = ""
        if self.verdict is not Verdict.UNDECIDED or self._reported == self._gist():
            return ""
        self._reported = self._gist()
        return self.reason

    # -- inside --------------------------------------------------------------------------------

    def _tell_all(self, plan: Plan, out: list[Effect]) -> None:
        for peer in plan.contributors:
            self._tell(peer, out)

    def _tell(self, peer: MemberId, out: list[Effect]) -> None:
        assert self._plan is not None
        lineage = self._plan.base.lineage
        sums = self._by_state[lineage].get(self._me)
        if peer != self._me and sums is not None:
            message = Checksums(lineage, self._me.replica, self._me.incarnation, sums)
            out.append(Send((peer.replica, self._position), message))

    def _judge(self, plan: Plan) -> None:
        """Compute ``verdict``, ``accused`` and ``reason`` from the checksums received."""
        checksums = self._by_state[plan.base.lineage]
        sums_of = {member: checksums[member] for member in plan.contributors if member in checksums}
        self.verdict, self.accused, self.reason = Verdict.OPEN, (), ""
        if self._me not in sums_of:
            return
        states = WIDTH * len(self._names)
        has_gradients = all(any(sums[states:]) for sums in sums_of.values())
        if _due(plan, self._recompute_every) and not has_gradients:
            sums_of = {member: sums[:states] for member, sums in sums_of.items()}
        groups: dict[bytes, list[MemberId]] = {}
        for member, sums in sums_of.items():
            groups.setdefault(sums, []).append(member)
        most, complete = max(groups.values(), key=len), len(sums_of) == len(plan.contributors)
        if 2 * len(most) > len(plan.contributors):
            self.accused = tuple(member for member in sums_of if member not in most)
            if self.accused:
                self._by_most(plan, sums_of, most)
            elif complete:
                self.verdict, self._alike_at = Verdict.ALIKE, plan.base.step
                if _due(plan, self._recompute_every) and has_gradients:
                    self._gradients_alike_at = plan.base.step
        elif complete:
            self.verdict, self.reason = Verdict.UNDECIDED, self._undecided(plan, sums_of)
            self._split(plan, {member: sums[:states] for member, sums in sums_of.items()})

    def _split(self, plan: Plan, states: dict[MemberId, bytes]) -> None:
        """Stop the job (verdict SPLIT) if the replicas' state checksums, ``states``, differ. Gradients are
        not compared here, since they also differ where kernels are not deterministic."""
        other = next((member for member in states if states[member] != states[self._me]), None)
        if other is not None:
            ranks = " and ".join(self._rank(member) for member in sorted((self._me, other)))
            since = f" (equal at step {self._alike_at})" if self._alike_at >= 0 else ""
            self.verdict = Verdict.SPLIT
            self.reason = (
                f"{ranks} differ in {self._parts(states[self._me], states[other])} at step {plan.base.step}"
                f"{since}, without a majority: the script must change that only in an update, and alike in "
                "all replicas; if it does, test the hardware"
            )

    def _by_most(self, plan: Plan, sums_of: dict[MemberId, bytes], most: list[MemberId]) -> None:
        own = self._me in self.accused
        wrong = self._me if own else self.accused[0]
        self.verdict = Verdict.SELF if own else Verdict.PEER
        parts = self._parts(sums_of[wrong], sums_of[most[0]])
        self.reason = (
            f"silent corruption: {self._rank(wrong)} differs in {parts} "
            f"at step {plan.base.step} from {len(most)} of {len(plan.contributors)} replicas"
        )
        if GRADIENT not in self.reason:  # the script is the likelier cause
            self.reason = self.reason.removeprefix("silent corruption: ")
        if own and GRADIENT in self.reason and self._gradients_alike_at >= 0:
            self.reason += f"; its gradients last agreed at step {self._gradients_alike_at}"

    def _undecided(self, plan: Plan, sums_of: dict[MemberId, bytes]) -> str:
        other = next(member for member in sums_of if sums_of[member] != sums_of[self._me])
        ranks = " and ".join(self._rank(member) for member in sorted((self._me, other)))
        return (
            f"silent corruption: {ranks} differ in {self._parts(sums_of[self._me], sums_of[other])} at step "
            f"{plan.base.step}, and no majority tells which is right, so training goes on; set "
            "recompute_every to 0 if kernels are not deterministic"
        )

    def _gist(self) -> str:
        """Return ``reason`` without its step numbers, so that a repeated mismatch is recognised."""
        return self.reason.split(" at step ")[0]

    def _rank(self, member: MemberId) -> str:
        return f"rank {self._position} of replica {member.replica}"

    def _parts(self, one: bytes, other: bytes) -> str:
        """Name the parts of the state, and the gradients, in which two ranks' checksums differ."""
        buckets = range(len(one) // WIDTH - len(self._names))
        names = [*self._names, *(f"{GRADIENT} of bucket {bucket}" for bucket in buckets)]
        spans = [(name, slice(WIDTH * i, WIDTH * (i + 1))) for i, name in enumerate(names)]
        return some([name for name, span in spans if one[span] != other[span]])


def _due(plan: Plan, every: int) -> bool:
    return every > 0 and plan.base.step % every == 0 and len(plan.contributors) > 1
