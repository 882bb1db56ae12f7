"""Lets a replica train only if its warm-up reproduces that of other new processes (design 3.13).

Every start computes the same samples on the run's initial state. Each rank keeps the result in
``checkpoints/ROOT/baselines/REPLICA-POSITION.json``. A restart that reproduces it joins at once. Any other
start is compared with the files of replicas that train: before it joins if the job is committing steps, and
otherwise before its first step, when the replicas that start with it have written theirs.
"""

import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from msgspec.structs import replace

from ftruntime.checkpoints.deadline import CALL_S, JOIN_S, within
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.request_counts import MOST_PEERS
from ftruntime.driver import Driver, Work
from ftruntime.driver.process import AGAIN, FOR_GOOD, exit_at_once
from ftruntime.health.failure_record import COMPUTES_DIFFERENTLY, FailureRecord, write_failure
from ftruntime.observe import inform, say, say_error
from ftruntime.observe.report import host_name
from ftruntime.protocol.admission import UNDO
from ftruntime.protocol.description import Differences, compared, packed, part_name, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.events import SelfTested
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.proof import Result
from ftruntime.protocol.record import Record
from ftruntime.train.loop.body import Body
from ftruntime.train.loop.sketch import sampled_state
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.life_numbers import read_store
from ftruntime.train.model.replica_collectives import (
    first_given,
    gathered,
    largest,
    largest_each,
    of_first_rank,
)
from ftruntime.train.runs.found import QUIET_S
from ftruntime.train.runs.resumption import Resumed
from ftruntime.train.state.trainee import TorchTrainee

from .baselines import Baseline, Mismatch, Peer, WarmUp, overruled_by
from .fingerprints import STAGES, fingerprinted

ERRATIC: Final = (
    "the script computes other gradients each time for the same samples, so a returning replica is "
    "admitted only if its source files and arguments are the job's"
)
VARIES: Final = (
    "replicas with the same source files and arguments compute other gradients for the same samples, so a "
    "returning one is admitted only if its files and arguments are the job's. That is right if the script "
    "seeds or weighs by the replica's number; if not, its data lacks a seed, or a host is at fault"
)
HOST: Final = (
    "its code, arguments and libraries are the job's, so its host computes wrongly or has other files; if "
    'replicas are meant to differ, give config={"prove": False}'
)


@dataclass(eq=False)
class SelfTest:
    """Tests this start against the baselines in the run's ``folder``. A replica's ranks use it together.

    If the storage fails, the replica says so and joins untested: an outage must not keep it away.
    """

    me: Environment
    folder: Path
    trainee: TorchTrainee
    body: Body
    resumed: Resumed  # it may have to load the initial state
    description: bytes

    def __post_init__(self) -> None:
        self._passes: list[list[Result]] = []
        self._verdicts: dict[int, bool] = {}  # of ``_reproduces``, by the number of passes
        self._error = ""
        self._is_over = False
        self._own = self._read(self.me.replica)
        # A seeded script has made the initial state itself, which saves reading it.
        if self.resumed.loaded.stateless and self._can_go_on():
            frozen = self.trainee.frozen_weights.parts
            differs, has_frozen = largest_each(self._own.state != self._state(), bool(frozen))
            if differs or has_frozen:  # it compares their checksums, so that pauses need not copy them
                self.resumed = self.resumed.with_initial_state(needed=False)
            if differs and not self.resumed.loaded.has_initial:
                self._error = "the job's initial state cannot be read"

    def watching(self, work: Work) -> Iterator[Work]:
        """Yield the warm-up ``work``, and keep its fingerprints."""
        self._passes.append((yield from fingerprinted(work, self.body, self.trainee)))
        if self.trainee.scaler is None or self._is_over:
            return
        # Rounding may decide whether a gradient overflows, so that is no evidence against a host.
        matmul, *gradients = self._passes[-1]
        if not largest(not matmul.sketch) and largest(not all(stage.sketch for stage in gradients)):
            self._is_over = True
            if self.me.position == 0:
                inform(f"replica {self.me.replica} joins without a test of its warm-up, which has overflowed")

    def needs_second_pass(self) -> bool:
        """Return whether to repeat the warm-up, which measures the script's own noise."""
        return self._can_go_on() and not self._reproduces()

    def before_joining(self, driver: Driver) -> None:
        """Store the warm-up, and decide if that is possible yet. Ends the process if it is not admitted."""
        me = self.me
        self._driver = driver
        if self._is_over:
            return
        pending = None if self._reproduces() else WarmUp(self._passes)
        state = self._own.state if self.trainee.content.optimizer.unread else self._state()
        self._write(replace(self._own, state=state, pending=pending))
        job = self.resumed.found
        if not (self._can_go_on() and job.running):
            return
        found = compared(self.description, packed(job.run) if job.run else b"")
        if pending is None and not found.surroundings:
            self._admit()
            return
        peers = None
        if me.position == 0:
            view = read_store(me, driver.config.job, QUIET_S)[0]
            # A lease can outlive its job, so only a new commit shows whose baselines are in force.
            if view.head is not None and self._has_trained(view.head):
                peers = self._peers(view.head.plan, view.records)
        if peers := of_first_rank(peers):
            self._decide(peers, is_late=True)

    def before_step(self, plan: Plan) -> None:
        """Decide, unless that is done. Ends the process if it is not admitted."""
        if self._is_over:
            return
        peers: dict[Replica, Differences] = {}
        is_late = False
        if (leader := self._driver.rank.leader) is not None:
            client = leader.session.client
            peers = self._peers(plan, client.members.records)
            is_late = client.head is not None and self._has_trained(client.head)
        self._decide(*of_first_rank((peers, is_late)))

    def _has_trained(self, head: Head) -> bool:
        """Return whether the job has committed a step since this process first looked."""
        then = self.resumed.found.head if self.resumed.joins else None
        return head.end.step > (self._driver.config.origin.step if then is None else then.end.step)

    def _peers(self, plan: Plan, records: Sequence[Record]) -> dict[Replica, Differences]:
        tested = [r for r in records if r.member in plan.contributors and r.proof and r.layout is None]
        others = sorted((r.member.replica, r.description) for r in tested)
        others = [other for other in others if other[0] != self.me.replica][:MOST_PEERS]
        return {replica: compared(self.description, theirs) for replica, theirs in others}

    def _decide(self, replicas: dict[Replica, Differences], is_late: bool) -> None:
        me = self.me
        own = self._own
        read = [Peer(replica, self._read(replica), found) for replica, found in replicas.items()]
        peers = [p for p in read if self._is_comparable(p.baseline.pending or p.baseline.accepted)]
        if not self._can_go_on():
            return
        winner = overruled_by(own, me.replica, peers, is_late)
        if largest(winner is not None):
            self._refuse(winner)

        # A peer that is overruled leaves by itself, and says nothing about the script.
        rest = [Peer(me.replica, own), *peers]
        differs = any(
            own.latest.mismatch(peer.baseline.latest)
            and not (peer.found.edits or peer.found.surroundings)
            and not overruled_by(peer.baseline, peer.replica, [p for p in rest if p is not peer], False)
            for peer in peers
        )
        remark = first_given(ERRATIC if own.latest.is_erratic else VARIES if differs else "")
        is_said_elsewhere = any(p.baseline.varies if is_late else p.replica < me.replica for p in peers)
        if remark and not (own.varies or is_said_elsewhere):
            self._say(remark.value)
        if not replicas and own.accepted and own.pending and not own.varies:
            self._say(
                "its warm-up differs from its last start's, and no other replica trains to compare with"
            )
        self._write(Baseline(own.state, own.latest, varies=remark is not None))
        self._admit()

    def _admit(self) -> None:
        self._is_over = True
        event = SelfTested(replace(self._own.latest.standards[-1], varies=self._own.varies))
        self._driver.loop.call(lambda: self._driver.handle(event))

    def _refuse(self, winner: Peer | None) -> NoReturn:
        """End this rank, naming the ranks at which the mismatch begins."""
        me = self.me
        own: tuple[Mismatch, Replica, Differences, str] | None = None
        if winner and (mismatch := self._own.latest.mismatch(winner.baseline.latest, winner.found)):
            own = (mismatch, winner.replica, winner.found, host_name())
        wrong = {position: report for position, report in enumerate(gathered(own)) if report}
        (stage, part, distance), other, found, _ = min(wrong.values(), key=lambda report: report[0].stage)
        hosts = {position: host for position, (first, *_, host) in wrong.items() if first.stage == stage}
        causes = [*found.conflicts, *found.samples, *found.edits, *found.surroundings]
        where = some([f"{position} on {host}" for position, host in hosts.items()])
        tensor = part_name(self.description, part) if stage else ""
        reason = (
            f"it is not admitted: in the warm-up of rank {where}, {STAGES[stage]} are {100 * distance:.3g}% "
            f"apart{tensor} from replica {other}'s; {'; '.join(causes or [HOST])}"
        )
        if found.edits:
            reason += f"; {UNDO}"
        else:
            # In reduced gradients, or at all ranks, the error may have come from anywhere.
            is_located = stage < len(STAGES) - 1 and len(hosts) < me.ranks
            culprits = tuple(hosts) if is_located or not stage else ()
            write_failure(FailureRecord(0, COMPUTES_DIFFERENTLY, reason, culprits=culprits))
        if me.position == 0:
            say_error(f"rank 0 of replica {me.replica} ends: {reason}")
        largest(0)  # the launcher kills all ranks at the first exit, which must not lose that line
        exit_at_once(FOR_GOOD if found.edits else AGAIN)
        raise AssertionError("the process has ended")

    def _reproduces(self) -> bool:
        if len(self._passes) not in self._verdicts:
            last = self._own.accepted
            agrees = last and self._is_comparable(last) and not WarmUp(self._passes).mismatch(last)
            self._verdicts[len(self._passes)] = not largest(not agrees)
        return self._verdicts[len(self._passes)]

    def _is_comparable(self, other: WarmUp | None) -> bool:
        """Return whether ``other`` had the same samples, some of which an operator may have skipped since."""
        return other is not None and other.passes[0][0].ranges == self._passes[0][0].ranges

    def _state(self) -> int:
        return zlib.crc32(sampled_state(self.trainee))

    def _file(self, replica: Replica) -> Path:
        return self.folder / "baselines" / f"{replica}-{self.me.position}.json"

    def _read(self, replica: Replica) -> Baseline:
        try:
            return self._in_time(lambda: read_note(self._file(replica), Baseline)) or Baseline()
        except ConfigError as error:
            say(f"replica {self.me.replica} ignores a baseline: {error}")
            return Baseline()

    def _write(self, baseline: Baseline) -> None:
        if baseline != self._own:
            self._own = baseline
            self._in_time(lambda: write_note(self._file(self.me.replica), baseline))

    def _in_time(self, act: Callable[[], Baseline | None]) -> Baseline | None:
        # When the whole job starts, all ranks use the storage at once, and no training waits for them.
        seconds = JOIN_S if self.resumed.found.running else CALL_S
        try:
            return None if self._error else within(seconds, act)
        except OSError as error:
            self._error = str(error)
            return None

    def _can_go_on(self) -> bool:
        if unread := self.trainee.content.optimizer.unread:
            self._error = self._error or unread.error
        if not self._is_over and (error := first_given(self._error)):
            self._is_over = True
            self._say(f"it joins without a test of its warm-up: {error.value}")
        return not self._is_over

    def _say(self, line: str) -> None:
        if self.me.position == 0:
            say(f"replica {self.me.replica}: {line}")
