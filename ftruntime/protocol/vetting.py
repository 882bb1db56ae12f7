"""Decides from the records whose results count, and who may train before anybody has (design 3.13).

While a job trains, one contributor is the *witness*: it publishes what it computes anyway. While nobody
trains, all holders of the base compute the same samples twice, and one of them is the *reference*. It is an
admitted life if there is one, and otherwise the first with which most of the others agree.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from .batch import Ranges, deal, sample_count
from .config import JobConfig
from .description import compared
from .head import Head
from .ids import MemberId
from .plan import Base, Plan
from .proof import UNKNOWN, Proof, Result, distance, is_erratic, joint_noise, tolerance
from .record import Record
from .skips import Gaps


class Claim(NamedTuple):
    """Says that the life with ``record`` has computed ``result``, and measured ``noise``."""

    record: Record
    result: Result
    noise: float


def objection(own: Claim, theirs: Claim) -> str:
    """Return why the life that claims ``own`` must not train with the other one, or "" if it may."""
    found = compared(own.record.description, theirs.record.description)
    if found.conflicts:
        return "; ".join(found.conflicts)
    if found.edits and len({own.result.state, theirs.result.state} - {None}) > 1:
        step = own.result.step
        other = theirs.record.member.replica
        return "; ".join(
            [f"its updates lead to another state at step {step} than replica {other}'s", *found.edits]
        )
    noise = joint_noise(theirs.noise, own.noise)
    coarse = own.result.coarse
    if is_erratic(own.noise if theirs.noise == UNKNOWN else theirs.noise, coarse):
        return unprovable(found.edits)
    if found.edits and theirs.noise != UNKNOWN and theirs.record.proof is not None:
        coarse &= theirs.record.proof.coarse  # an edit must not earn a wider tolerance by using fewer bits
    # With few bits, kernels that each process chooses for itself differ visibly. Only an edit is worth the
    # risk of taking that for another program.
    is_shrunk = own.record.layout is not None or theirs.record.layout is not None
    same_order = not (is_shrunk or found.upgrades or own.noise > 0) and bool(found.edits or not coarse)
    apart = distance(own.result, theirs.result)
    if apart <= tolerance(noise, coarse, same_order):
        return ""
    return "; ".join([_disagreement(own, theirs, apart), *found.edits, *found.upgrades])


def unprovable(edits: Sequence[str]) -> str:
    """Return the objection to a life that only its description can admit, or "" if there is none."""
    return f"its results cannot be compared with the job's, and {'; '.join(edits)}" if edits else ""


def _disagreement(own: Claim, theirs: Claim, apart: float) -> str:
    who = f"replica {own.record.member.replica}"
    other = f"replica {theirs.record.member.replica}"
    gap = f"{100 * apart:.3g}% apart" if own.result.sketch and theirs.result.sketch else "not both finite"
    losses = [f"{claim.result.loss:.4g}" for claim in (own, theirs) if claim.result.loss is not None]
    if len(set(losses)) < 2:
        return f"at step {own.result.step} the gradients of {who} and {other} for the same samples are {gap}"
    return (
        f"at step {own.result.step} {who} computes a loss of {losses[0]} where {other} had {losses[1]}, and "
        f"their gradients are {gap}"
    )


def witness_of(config: JobConfig, plan: Plan, records: Sequence[Record]) -> Record | None:
    """Return the contributor whose samples any replica can compute again, if possible a whole one."""
    able = (
        record
        for record in records
        if record.proof is not None
        and record.member in plan.contributors
        and sample_count(plan.ranges_of(record.member)) % config.microbatch == 0
    )
    return min(able, key=lambda record: record.layout is not None, default=None)


def is_unproven(head: Head, record: Record) -> bool:
    """Return whether a life has yet to prove itself. A plan admits its contributors before they know it."""
    return (
        record.proof is not None and not record.proof.admitted and record.member not in head.plan.contributors
    )


def common_ranges(config: JobConfig, head: Head, base: Base) -> Ranges:
    """Return the samples that all holders of ``base`` compute while nobody trains."""
    dealt = deal(config, base.ledger, range(config.replicas))
    return Gaps(base.ledger, head.steering.skips).around({0: dealt[0]})[0]


class Founding:
    """The comparison of the live ``records`` that hold ``base``, of which nobody has trained a step yet.

    Nobody waits for the ``unwell`` members, which have failed a round and may hang.
    """

    def __init__(
        self,
        config: JobConfig,
        head: Head,
        base: Base,
        records: Sequence[Record],
        unwell: Collection[MemberId],
    ) -> None:
        self._head = head
        self._unwell = unwell
        self._records = records
        self._holders = [r for r in records if r.holds(base.lineage) and r.ready and r.member not in unwell]
        # A life that is not admitted can only pause within the computation that the others wait for.
        self._holders = [r for r in self._holders if not r.paused or is_unproven(head, r)]
        self.claims: dict[MemberId, Claim] = {}
        if any(self._result_at(base, record) for record in records):
            ranges = common_ranges(config, head, base)
            for record in self._holders:
                result = self._result_at(base, record)
                if (
                    record.proof is not None
                    and result is not None
                    and result.whole
                    and result.ranges == ranges
                ):
                    self.claims[record.member] = Claim(record, result, record.proof.noise)

    @staticmethod
    def _result_at(base: Base, record: Record) -> Result | None:
        result = (record.proof or Proof()).result
        return result if result is not None and result.lineage == base.lineage else None

    @property
    def is_wanted(self) -> bool:
        """Whether a holder is waiting to be admitted."""
        return any(is_unproven(self._head, record) for record in self._holders)

    @property
    def is_pending(self) -> bool:
        """Whether a result is wanted that some holder is still computing."""
        return self.is_wanted and any(
            r.proof is not None and r.member not in self.claims for r in self._holders
        )

    def reference(self, training: Collection[MemberId] = ()) -> Claim | None:
        """Return the claim that the others must agree with, or None if there is none yet.

        No new life sets the standard while an admitted one is ``training``. While one is only away, as in a
        pause, the new life must at least have the same description (!).
        """
        admitted = [r for r in self._records if not (is_unproven(self._head, r) or r.done or r.leaving)]
        for record in admitted:
            if record.member in self.claims:
                return self.claims[record.member]
        if any(record.proof is not None and record.member in training for record in admitted):
            return None
        best = None
        most = 0
        noise = median_noise([claim.noise for claim in self.claims.values()])
        for claim in self.claims.values():
            if all(compared(claim.record.description, other.description).is_same for other in admitted):
                candidate = claim._replace(noise=noise)
                if (count := len(self.agreeing(candidate))) > most:
                    best = candidate
                    most = count
            if 2 * most > len(self.claims):
                break
        return best

    def agreeing(self, reference: Claim | None) -> list[MemberId]:
        """Return the members to whose claims ``reference`` has no objection."""
        return [m for m, claim in self.claims.items() if reference and not objection(claim, reference)]

    def vetted(self, able: list[MemberId], min_replicas: int) -> list[MemberId]:
        """Return those of ``able`` that are admitted, or whom a plan on the base admits."""
        unproven = {record.member for record in self._records if is_unproven(self._head, record)}
        if unproven.isdisjoint(able):
            return able
        well = [member for member in able if member not in unproven and member not in self._unwell]
        # The time for the first round may end while replicas compute. They get another, which trains nothing.
        waits = self._head.round == 2 and self.is_pending
        agreeing = [] if waits else self.agreeing(self.reference(well))
        is_tested = unproven.intersection(able) <= self.claims.keys()
        if len({*well, *agreeing}) < min_replicas and not is_tested:
            return well  # nor does this round train, so that a new life can take over from one that hangs
        return [member for member in able if member not in unproven or member in agreeing]


def median_noise(noises: Sequence[float]) -> float:
    """Return the noise of a job whose replicas have measured ``noises``. Of two, the larger counts."""
    return sorted(noises)[len(noises) // 2] if noises else UNKNOWN
