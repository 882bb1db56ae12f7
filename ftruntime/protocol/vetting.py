"""Decides which newly started replicas may train, by comparing their gradients with others' (design 3.13).

A replica with the job's source and arguments needs no such comparison, because its process has tested itself
(``train/admission``). While the job trains, any other is compared with one contributor, the *witness*.
Otherwise all up-to-date replicas compute the same samples twice, and are compared with a *reference*: a
replica that may train if there is one, or else one with which most of the others agree.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from .batch import Ranges, deal, sample_count
from .config import JobConfig
from .description import Differences, compared, part_name
from .head import Head
from .ids import MemberId
from .plan import Base, Plan
from .proof import (
    NOISE_MARGIN,
    Noise,
    Result,
    Standard,
    apart,
    farthest_excess,
    floors,
    joint_noise,
    usual,
)
from .record import Record
from .skips import Gaps


class Claim(NamedTuple):
    """Holds a replica's ``record``, the fingerprint of its test gradients, and their expected noise."""

    record: Record
    result: Result
    standard: Standard


def objection(own: Claim, theirs: Claim) -> str:
    """Compare two replicas' scripts and gradients. Return why ``own`` must not join ``theirs``, or ""."""
    found = compared(own.record.description, theirs.record.description)
    # Gradients of zeros show no noise, so the job may have begun without knowing its own.
    is_measured = bool(theirs.standard.noise)
    if theirs.standard.is_erratic or (own.standard.is_erratic and not is_measured):
        return objection_to_description(found)
    if found.conflicts or found.samples:
        return "; ".join([*found.conflicts, *found.samples])
    states = (own.result.state, theirs.result.state)
    if found.edits and None not in states and states[0] != states[1]:
        other = theirs.record.member.replica
        reason = f"its updates lead to another state at step {own.result.step} than replica {other}'s"
        return "; ".join([reason, *found.edits])
    is_shrunk = own.record.layout is not None or theirs.record.layout is not None
    part = differing_part(own.result, own.standard.noise, theirs.result, theirs.standard, found, is_shrunk)
    if part is None:
        return ""
    return "; ".join([_disagreement(own, theirs, part), *found.edits, *found.surroundings])


def objection_to_description(found: Differences) -> str:
    """Return why a replica must not join, or "" if it may, judging only by how its script differs.

    ``found`` has the differences from the job's script. This test is used when the replica's gradients cannot
    be compared with the job's.
    """
    if found.conflicts or not found.edits:
        return "; ".join(found.conflicts)
    return f"its results cannot be compared with the job's, and {'; '.join(found.edits)}"


def differing_part(
    own: Result,
    own_noise: Noise,
    theirs: Result,
    of_job: Standard,
    found: Differences,
    is_shrunk: bool = False,
) -> int | None:
    """Return the index of a tensor group in which two replicas' gradients differ too much, or None."""
    coarse = own.coarse
    if found.edits and of_job.noise:
        coarse &= of_job.coarse  # an edit must not earn a wider tolerance by using fewer bits
    tolerated = floors(coarse)
    noise = joint_noise(of_job.noise, own_noise)
    distance = apart(own, theirs)

    has_other_kernels = is_shrunk or bool(found.surroundings)
    is_noisy = any(noise) or any(own_noise)
    # With few bits, any other order of a sum shows, and a description does not list all its causes. Only an
    # edit is worth the risk of taking that for another program.
    if not (has_other_kernels or is_noisy or (coarse and not found.edits)):
        return farthest_excess(distance.parts, tolerated.same_order, noise)

    # Other kernels give another result, but the same one each time. A faulty host does not repeat itself.
    repeats = bool(own_noise) and (farthest_excess(own_noise, tolerated.other_order, of_job.noise) is None)
    is_close = distance.whole <= tolerated.other_order + NOISE_MARGIN * usual(noise)
    if (has_other_kernels or own.tuned) and repeats and is_close:
        return farthest_excess(distance.parts, tolerated.one_tensor, noise)
    return farthest_excess(distance.parts, tolerated.other_order, noise)


def _disagreement(own: Claim, theirs: Claim, part: int) -> str:
    step = own.result.step
    who = f"replica {own.record.member.replica}"
    other = f"replica {theirs.record.member.replica}"
    gap = "not both finite"
    if own.result.sketch and theirs.result.sketch:
        share = apart(own.result, theirs.result).parts[part]
        gap = f"{100 * share:.3g}% apart{part_name(own.record.description, part)}"
    losses = [f"{claim.result.loss:.4g}" for claim in (own, theirs) if claim.result.loss is not None]
    if len(set(losses)) < 2:
        return f"at step {step} the gradients of {who} and {other} for the same samples are {gap}"
    return (
        f"at step {step} {who} computes a loss of {losses[0]} where {other} had {losses[1]}, and their "
        f"gradients are {gap}"
    )


def _is_same_script(one: bytes, other: bytes) -> bool:
    """Whether two descriptions are known to have the same source, arguments, data and layout."""
    found = compared(one, other)
    return found.is_known and found.is_same


def _agrees(own: Claim, theirs: Claim) -> bool:
    is_same = own.record.layout is None and _is_same_script(own.record.description, theirs.record.description)
    return is_same or not objection(own, theirs)


def reference_among(claims: Sequence[Claim]) -> Claim:
    """Choose among new replicas with different scripts: the first of those with which most others agree."""
    best = claims[0]
    most = 0
    for candidate in claims:
        if (count := sum(_agrees(claim, candidate) for claim in claims)) > most:
            best = candidate
            most = count
        if 2 * most > len(claims):
            break
    return best._replace(standard=replace(best.standard, confirmed=most > 1))


def witness_of(config: JobConfig, plan: Plan, records: Sequence[Record]) -> Record | None:
    """Return the record of the *witness*, the contributor whose gradients joining replicas must reproduce, or
    None. It must train whole microbatches, which any replica can repeat, and preferably lacks no GPU."""
    able = (
        record
        for record in records
        if record.proof is not None
        and record.member in plan.contributors
        and sample_count(plan.ranges_of(record.member)) % config.microbatch == 0
    )
    return min(able, key=lambda record: record.layout is not None, default=None)


def is_unproven(head: Head, record: Record) -> bool:
    """Whether the replica of ``record`` has yet to pass the gradient test for new replicas. A contributor has
    passed, even before its record says so."""
    return (
        record.proof is not None and not record.proof.admitted and record.member not in head.plan.contributors
    )


def to_be_compared(head: Head, records: Sequence[Record]) -> set[MemberId]:
    """Return the new replicas among the live ``records`` that must reproduce another's present gradients.

    Those are the shrunk ones, and those whose script no admitted replica has: an edit may act only at later
    steps. Others must not be compared, because an old process may rightly differ from a new one, as by the
    state of a random generator.
    """
    new = [record for record in records if is_unproven(head, record)]
    admitted = dict.fromkeys(record.description for record in records if not is_unproven(head, record))
    if new and not admitted and all(_is_same_script(r.description, new[0].description) for r in new):
        admitted[new[0].description] = None
    return {
        record.member
        for record in new
        if record.layout is not None or not any(_is_same_script(record.description, one) for one in admitted)
    }


def common_ranges(config: JobConfig, head: Head, base: Base) -> Ranges:
    """Return the test samples on which replicas compare gradients before training starts from ``base``."""
    dealt = deal(config, base.ledger, range(config.replicas))
    return Gaps(base.ledger, head.steering.skips).around({0: dealt[0]})[0]


def common_claims(config: JobConfig, head: Head, base: Base, records: Sequence[Record]) -> list[Claim]:
    """Return the gradient fingerprints in ``records`` for the shared test samples on the state ``base``."""
    claims = [
        Claim(record, record.proof.result, record.proof.standard)
        for record in records
        if record.proof is not None and record.proof.result is not None
    ]
    at_base = [claim for claim in claims if claim.result.lineage == base.lineage and claim.result.whole]
    ranges = common_ranges(config, head, base) if at_base else ()
    return [claim for claim in at_base if claim.result.ranges == ranges]


class Founding:
    """Decides which replicas may start training from the state ``base``, by comparing their test gradients.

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
        self.unproven = to_be_compared(head, records)
        ready = [r for r in records if r.holds(base.lineage) and r.ready and r.member not in unwell]
        # A life that is not admitted can only pause within the computation that the others wait for.
        self._holders = [r for r in ready if not r.paused or is_unproven(head, r)]
        self.claims = {
            claim.record.member: claim for claim in common_claims(config, head, base, self._holders)
        }

    @property
    def is_wanted(self) -> bool:
        """Whether a replica that holds the starting state has yet to pass the gradient test."""
        return any(record.member in self.unproven for record in self._holders)

    @property
    def is_pending(self) -> bool:
        """Whether a new replica awaits the gradient test, and some replica's gradients are still missing."""
        return self.is_wanted and any(
            r.proof is not None and r.member not in self.claims for r in self._holders
        )

    def reference(self, training: Collection[MemberId] = ()) -> Claim | None:
        """Return the test gradients that the other replicas must match, or None if there are none yet.

        An admitted replica's gradients are preferred. If there are none, but an admitted replica is among the
        ``training`` members, the result is None. If the admitted replicas are only away, as in a pause, a new
        replica may be the reference, but only if it has their code, arguments and data (!).
        """
        admitted = [r for r in self._records if not (r.member in self.unproven or r.done or r.leaving)]
        for record in admitted:
            if record.member in self.claims:
                return self.claims[record.member]
        if any(record.proof is not None and record.member in training for record in admitted):
            return None
        allowed = [
            claim
            for claim in self.claims.values()
            if all(compared(claim.record.description, other.description).is_same for other in admitted)
        ]
        return reference_among(allowed) if allowed else None

    def agreeing(self, reference: Claim | None) -> list[MemberId]:
        """Return the members whose test gradients match those of ``reference``."""
        return [m for m, claim in self.claims.items() if reference and _agrees(claim, reference)]

    def vetted(self, able: list[MemberId], min_replicas: int) -> list[MemberId]:
        """Return the members of ``able`` that may train, as they pass the gradient test or did so earlier."""
        unproven = self.unproven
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
