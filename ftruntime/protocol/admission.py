"""Tests that an edited or shrunk replica computes the gradients of another before it trains (design 3.13).

A replica that passes is *admitted*. While the job trains, new replicas compare their gradients with those of
one contributor, the *witness*. Otherwise all replicas that hold the state compute the same samples.

    the job       the life          what its leader does
    ------------  ----------------  -----------------------------------------------------------------------
    trains        is not admitted   Its ranks compute the samples that the witness trains on the state that
                                    they hold. If they agree, it is admitted. If not, or if its code was
                                    edited, it must agree in two whole steps, and so in the update between
                                    them. It exits when it disagrees a second time.
    trains        is the witness    It publishes its results, as long as a catcher is not admitted.
    does not      holds the base    If a holder is not admitted, its ranks compute the common samples twice.
                                    The next plan admits those that agree with the reference (``vetting.py``).

If a script's gradients are not reproducible, or depend on the replica, only its code, arguments and settings
are compared. A replica with the job's script does none of this, and is admitted by its first plan.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from .config import JobConfig
from .description import compared
from .effects import Effect, Exit
from .head import Head, Status
from .ids import Lineage, MemberId, Round
from .messages import Prove
from .plan import Kind
from .planner import Members
from .proof import Proof, Result, Standard, apart
from .record import Record
from .task import Attest
from .vetting import (
    Claim,
    common_claims,
    common_ranges,
    objection,
    objection_to_description,
    reference_among,
    to_be_compared,
    witness_of,
)

AGREEMENTS_AFTER_DOUBT: Final = 2
UNDO: Final = "undo that and revive it (fthsdp tell), or start the whole job again"
SUSPECTS: Final = (
    "its code, arguments and data are the job's, so either its host computes wrongly, or the script has "
    'state that is not in state=; if replicas are meant to differ, give config={"prove": False}'
)


class Trial(NamedTuple):
    """Tracks a gradient computation that tests a new replica. ``order`` is the command sent to the ranks,
    ``is_common`` says whether all up-to-date replicas run it, and ``results`` has one entry for each finished
    pass."""

    order: Prove
    is_common: bool
    results: tuple[Result, ...] = ()


class Admission:
    """Runs the test that this replica must pass before it trains: it must compute the same gradients as a
    training replica, the *witness*. As the witness, it supplies the results for other replicas' tests.
    ``proof`` is published in the replica's record, unless it is None."""

    def __init__(self, config: JobConfig) -> None:
        self._config = config
        self.proof = Proof() if config.prove and config.replicas > 1 else None
        self._first_round: Round = 0  # that was open when this life came
        self._is_exempt = False  # whether it has the job's script, and so needs no witness
        self._heard: dict[Lineage, Claim] = {}  # the witnesses' newest results, oldest first
        self._needed = 1  # agreements
        self._has_disagreed = False
        self._witness: MemberId | None = None
        self._looks_ahead = True  # whether the samples of the witness's next result can be foreseen
        self._own: Claim | None = None  # waits for the witness's
        self._trial: Trial | None = None
        self._tried: Lineage = ""  # the state of the last trial against a witness

    def see(self, head: Head, me: MemberId, members: Members, out: list[Effect]) -> None:
        """Decide from the head and the records whether this new replica trains, waits or exits."""
        if self.proof is None or head.status is not Status.RUNNING:
            return
        if self.proof.admitted:
            self._learn_from_others(head, members)
            return
        self._first_round = self._first_round or head.round
        own = members.record(me)
        records = members.live_records(head)
        self._is_exempt = own in records and me not in to_be_compared(head, records)
        if me in head.plan.contributors:
            self._admit_as_founder(head, members)
        elif self._is_exempt:
            return
        elif own is not None and head.plan.kind is Kind.TRAIN:
            self._listen(head, own, records, out)
        elif own is not None and not head.finished:
            self._leave_if_job_waits(head, own, members, out)

    def self_tested(self, standard: Standard) -> None:
        """Adopt what this process's own test has shown about how closely the script repeats itself."""
        if self.proof is not None:
            self.proof = replace(self.proof, standard=standard)

    def _learn_from_others(self, head: Head, members: Members) -> None:
        """Learn from a peer's record whether different replicas compute equal gradients. A replica that
        started alone cannot know this. It keeps the answer, as the peer may be gone when a third joins."""
        assert self.proof is not None
        if not self.proof.standard.is_settled:
            settled = _settled_standard(members.live_records(head))
            self.proof = replace(self.proof, standard=settled or self.proof.standard)

    def _admit_as_founder(self, head: Head, members: Members) -> None:
        """Mark this replica as allowed to train, because a plan has made it a contributor. It copies the
        other contributors' tolerance for comparing gradients, or derives it as the planner does."""
        assert self.proof is not None
        plan = head.plan
        records = [record for record in members.live_records(head) if record.member in plan.contributors]
        if (settled := _settled_standard(records)) is not None:
            standard = settled
        elif claims := common_claims(self._config, head, plan.base, records):
            standard = reference_among(claims).standard
        else:
            standard = self.proof.standard
        self._admit(standard)

    def _listen(self, head: Head, own: Record, records: list[Record], out: list[Effect]) -> None:
        """Compare this new replica's test gradients with those of a training replica. If none are comparable,
        compare the two scripts' code and settings instead, and then either admit this replica or exit."""
        contributors = [record for record in records if record.member in head.plan.contributors]
        witness = witness_of(self._config, head.plan, contributors)
        theirs = Proof() if witness is None or witness.proof is None else witness.proof
        if witness is not None and not theirs.standard.is_erratic:
            self._hear(own, witness, theirs)
            self._compare(out)
            return
        # A record may be that of a job which was stopped, until the job has shown that it trains.
        is_training = len(contributors) == len(head.plan.contributors) and head.end.round >= self._first_round
        if not is_training:
            return
        other = witness or contributors[0]
        if reason := objection_to_description(compared(own.description, other.description)):
            _refuse(reason, own, other, out)
        else:
            self._admit(theirs.standard)

    def _hear(self, own: Record, witness: Record, theirs: Proof) -> None:
        assert self.proof is not None
        self._witness = witness.member
        if not self.proof.doubts and compared(own.description, witness.description).edits:
            self._doubt()
        result = theirs.result
        if result is None or not result.sketch:
            return
        # After a doubt only a whole step counts. That comes with a state, unless the witness is shrunk.
        if not self.proof.doubts or result.state is not None or witness.layout is not None:
            self._heard[result.lineage] = Claim(witness, result, theirs.standard)
        if len(self._heard) > self._config.catch_up.window:
            del self._heard[next(iter(self._heard))]

    def _leave_if_job_waits(self, head: Head, own: Record, members: Members, out: list[Effect]) -> None:
        """Exit if this new replica's test gradients differ from the reference replica's, and fewer than
        ``min_replicas`` match the reference. No step can then run, so there will be no second test."""
        founding = members.founding(self._config, head, head.plan.base)
        claim = founding.claims.get(own.member)
        more_may_come = head.round == 1 and len(founding.claims) < self._config.replicas
        if claim is None or more_may_come or founding.is_pending:
            return
        reference = founding.reference()
        if reference is not None and (reason := objection(claim, reference)):
            agreeing = founding.agreeing(reference)
            if own.member not in agreeing and len(agreeing) < self._config.min_replicas:
                _refuse(reason, own, reference.record, out)

    def _doubt(self) -> None:
        assert self.proof is not None
        self.proof = replace(self.proof, doubts=True)
        self._needed = AGREEMENTS_AFTER_DOUBT
        self._own = None
        self._heard = {}

    def _admit(self, standard: Standard) -> None:
        assert self.proof is not None
        self.proof = Proof(True, self.proof.result, standard)
        self._heard = {}

    def order(self, head: Head, members: Members, held: Lineage) -> Prove | None:
        """Return a command for the ranks to compute test gradients on the state ``held``, if one is due."""
        is_going = head.status is Status.RUNNING and not head.finished
        if self.proof is None or self._trial is not None or not is_going:
            return None
        order = None
        # A round that trains nothing is the time for the common samples.
        if head.plan.kind is Kind.CATCH_UP and held == head.plan.base.lineage:
            order = self._common_order(head, members)
        elif head.plan.kind is Kind.TRAIN and not self.proof.admitted and held != self._tried:
            order = None if self._is_exempt else self._own_order(head, held)
        if order is not None:
            self._trial = Trial(order, is_common=head.plan.kind is Kind.CATCH_UP)
        return order

    def _common_order(self, head: Head, members: Members) -> Prove | None:
        assert self.proof is not None
        base = head.plan.base
        if not members.has_unproven:
            return None
        ranges = common_ranges(self._config, head, base)
        result = self.proof.result
        if result is not None and result.whole and (result.lineage, result.ranges) == (base.lineage, ranges):
            return None
        is_wanted = members.founding(self._config, head, base).is_wanted
        return Prove(ranges, 2) if is_wanted else None

    def _own_order(self, head: Head, held: Lineage) -> Prove | None:
        """Return a command to recompute a training replica's samples on the state ``held``, or None if no
        test is due. The samples come from that replica's record or from the open round's plan."""
        assert self.proof is not None
        plan = head.plan
        if self._own is not None and self._own.result.step + 1 >= plan.base.step:
            return None  # the witness's result may be on its way
        claim = self._heard.get(held)
        if claim is not None:
            ranges = claim.result.ranges
        elif self._looks_ahead and held == plan.base.lineage and self._witness in plan.contributors:
            ranges = plan.ranges_of(self._witness)
        else:
            return None
        self._tried = held
        doubts = self.proof.doubts
        passes = 2 if self._has_disagreed else 1  # two show this host's own noise
        return Prove(ranges, passes, with_state=doubts, early=claim is None and not doubts)

    def awaits_witness(self, head: Head, held: Lineage) -> bool:
        """Whether this new replica should delay updating its state ``held`` until another round commits. It
        must compare gradients on that state with a training replica's, which may not be published yet."""
        if self.proof is None or self.proof.admitted or self._trial is not None or held == self._tried:
            return False
        trains = head.status is Status.RUNNING and head.plan.kind is Kind.TRAIN
        return trains and not self._is_exempt and len(head.chain) > 1 and head.chain[-2].lineage == held

    def attests(self, head: Head, me: MemberId, members: Members) -> Attest:
        """Return which gradients joining replicas need for comparison: none, a microbatch's or a step's."""
        if self.proof is None or not head.plan.catchers or self.proof.standard.is_erratic:
            return Attest.NOTHING
        catchers = [members.record(catcher.member) for catcher in head.plan.catchers]
        records = members.live_records(head) if members.has_unproven else []
        unproven = to_be_compared(head, records)
        waiting = [
            record.proof for record in catchers if record and record.proof and record.member in unproven
        ]
        witness = witness_of(self._config, head.plan, records) if waiting else None
        if witness is None or witness.member != me:
            return Attest.NOTHING
        wants_all = witness.layout is not None or any(proof.doubts for proof in waiting)
        return Attest.STEP if wants_all else Attest.MICROBATCH

    def attested(self, result: Result) -> None:
        """Store ``result``, a fingerprint of training gradients, for joining replicas to compare with."""
        if self.proof is not None:
            self.proof = replace(self.proof, result=result)

    def computed(self, result: Result, own: Record | None, out: list[Effect]) -> None:
        """Store one test pass's gradient fingerprint. After the last pass, publish or compare it."""
        trial = self._trial
        assert trial is not None and self.proof is not None
        results = (*trial.results, result)
        if len(results) < trial.order.passes:
            self._trial = trial._replace(results=results)
            return
        self._trial = None
        noise = apart(*results).parts if len(results) > 1 else ()
        measured = Standard(noise, result.coarse)
        if trial.is_common and self.proof.admitted:
            self.proof = replace(self.proof, result=result)
        elif trial.is_common:
            self.proof = replace(self.proof, result=result, standard=measured)
        elif own is not None and not self.proof.admitted:
            self._own = Claim(own, result, measured)
            self._compare(out)

    def _compare(self, out: list[Effect]) -> None:
        """Compare this replica's test gradients with a training replica's, once both are available."""
        own = self._own
        theirs = None if own is None else self._heard.get(own.result.lineage)
        if own is None or theirs is None:
            return
        self._own = None
        if own.result.ranges == theirs.result.ranges:
            self._judge(own, theirs, out)
        else:  # one of them is shrunk, or the round was tried again
            self._looks_ahead = False
            self._tried = ""

    def _judge(self, own: Claim, theirs: Claim, out: list[Effect]) -> None:
        """Admit this replica if its gradients match a training replica's; exit at the second mismatch. The
        first may be the other replica's fault, or arise because a step does more than its microbatches."""
        assert self.proof is not None
        reason = objection(own, theirs)
        known = theirs.standard if theirs.standard.noise else own.standard
        if not reason:
            self._needed -= 1
            if not self._needed:
                self._admit(replace(known, confirmed=True))
        elif not self._has_disagreed:
            self._has_disagreed = True
            self._doubt()
        else:
            _refuse(reason, own.record, theirs.record, out)


def _settled_standard(records: list[Record]) -> Standard | None:
    """Return the ``Standard`` (how closely gradients repeat) of the first admitted replica that knows whether
    replicas compute equal results, or None if ``records`` has no such replica."""
    admitted = (record.proof for record in records if record.proof is not None and record.proof.admitted)
    return next((proof.standard for proof in admitted if proof.standard.is_settled), None)


def _refuse(reason: str, own: Record, other: Record, out: list[Effect]) -> None:
    """Exit because admission failed. If the script was edited, the exit is permanent. Otherwise the replica
    may restart, and its host is marked as suspect."""
    found = compared(own.description, other.description)
    is_edited = bool(found.edits)
    if is_edited:
        reason += f"; {UNDO}"
    elif not (found.conflicts or found.samples or found.surroundings):
        reason += f"; {SUSPECTS}"
    out.append(Exit(f"it is not admitted: {reason}", restart=not is_edited, suspect=not is_edited))
