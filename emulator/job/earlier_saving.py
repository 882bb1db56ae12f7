"""The rules by which replicas saved before revision 4 of the protocol. They lose slow saves, and are kept
only so that stored runs replay."""

from __future__ import annotations

from typing import Final

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.effects import Effect, Exit, Note, SetTimer
from ftruntime.protocol.going_back import describe_saved, saved_step
from ftruntime.protocol.head import SKIPPING, Checkpoint, Head, SaveRequest, Written
from ftruntime.protocol.ids import Lineage, MemberId, Replica
from ftruntime.protocol.intent import Intent, Want
from ftruntime.protocol.leader import Leader
from ftruntime.protocol.leaving import ENDED
from ftruntime.protocol.messages import WriteCheckpoint
from ftruntime.protocol.milestones import checkpoint_of
from ftruntime.protocol.orders import Order
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.run import RunState
from ftruntime.protocol.save_turns import holders_of
from ftruntime.protocol.session import Phase
from ftruntime.protocol.shrink import ShrunkLayout

ATTEMPTS_AT_END: Final = 6
MAX_DOUBLINGS: Final = 3


class EarlierLeader(Leader):
    """A leader that leaves its ``saving`` idle, and has a rule of its own for each reason to save."""

    def __init__(
        self, config: JobConfig, replica: Replica, nonce: str, attempt: int, layout: ShrunkLayout | None
    ) -> None:
        super().__init__(config, replica, nonce, attempt, layout)
        self._writing: tuple[int, Checkpoint] | None = None
        self._written: Checkpoint | None = None
        self._has_skipped = False
        self._request: SaveRequest | None = None
        self._last: Lineage = ""  # the state of the last save
        self._failures = 0
        self._is_pausing = False

    def awaits(self, name: str, tag: int) -> bool:
        return self.session.phase is not Phase.GONE if name == "save" else super().awaits(name, tag)

    def timer(self, name: str, tag: int, out: list[Effect]) -> None:
        self._is_pausing &= name != "save"
        super().timer(name, tag, out)

    def done(self, number: int, failure: str, out: list[Effect], stalled: bool = False) -> None:
        """Take the result of a save. If the last save has failed, it is tried again after a pause."""
        if self._writing is not None and self._writing[0] == number:
            checkpoint, self._writing = self._writing[1], None
            if failure:
                out.append(Note("unsaved", self._begun, f"checkpoint {checkpoint.name}: {failure}"))
            else:
                self._written = checkpoint
            if failure and checkpoint.lineage == self._last:
                pause_s = self._config.timeouts.store * (1 << min(self._failures, MAX_DOUBLINGS))
                self._failures += 1
                self._is_pausing = True
                out.append(SetTimer("save", self._failures, pause_s))
        super().done(number, failure, out, stalled)

    def _save(self) -> None:
        self._next_order += 1
        checkpoint = checkpoint_of(self._config, self._head(), self.held)
        self._has_skipped = False
        self._writing = (self._next_order, checkpoint)
        self.down.append(WriteCheckpoint(self._next_order, checkpoint.name))

    def _is_busy(self, lineage: Lineage = "") -> bool:
        pending = (self._writing and self._writing[1], self._written)
        return any(one and lineage in ("", one.lineage) for one in pending)

    def _is_first_of(self, turns: tuple[MemberId, ...]) -> bool:
        records = map(self.session.client.members.record, turns)
        able = [one for one, record in zip(turns, records, strict=True) if not (record and record.unsaved)]
        return self.session.me in (able or turns)[:1]

    def _intent(self, head: Head, out: list[Effect]) -> Intent | None:
        if (intent := super()._intent(head, out)) or (saved := self._written) is None:
            return intent
        is_outdated = saved.name.endswith(SKIPPING) and any(c.step > saved.step for c in head.checkpoints)
        if is_outdated or saved in head.checkpoints or not head.on_chain(saved.lineage):
            self._written = None
            return None
        return Intent(Want.CHECKPOINT, head.round, checkpoint=Written(saved))

    # -- by steps, and on an operator's request ------------------------------------------------------

    def _carried_out(self, order: Order, out: list[Effect]) -> None:
        run = self.run
        super()._carried_out(order, out)
        if run and self.run is None and run.state is RunState.APPLYING and self._takes_turn(run.plan):
            self._save()

    def _takes_turn(self, plan: Plan) -> bool:
        every, step = self._config.checkpoint_every, self.held.step
        is_last = self._head().until == step
        if not every or (is_last and self._config.save_last):
            return False
        is_last = is_last and self._config.save_last is None
        turn = -(-step // every) % len(plan.contributors)
        turns = plan.contributors[turn:] + plan.contributors[:turn]
        if (step % every and not is_last) or not self._is_first_of(turns):
            return False
        if self._writing is not None and not self._has_skipped and not is_last:
            self._has_skipped = True
            return False
        return True

    def _save_between_steps(self, head: Head, out: list[Effect]) -> None:
        request, every = head.steering.save, self._config.checkpoint_every
        if request is None or request == self._request or any(map(request.met_by, head.checkpoints)):
            return
        is_periodic = head.plan.contributors and every and head.end.step % every == 0
        if head.finished or is_periodic or self._is_busy() or self.held.lineage != head.end.lineage:
            return
        if self._is_first_of(holders_of(head, self.session.client.members)):
            self._request = request
            self._save()

    # -- at the end, and on SIGTERM ------------------------------------------------------------------

    def _failures_at(self, lineage: Lineage) -> int:
        return self._failures if lineage == self._last else 0

    def _unsaved(self) -> int:
        return self._failures_at(self.held.lineage) + super()._unsaved()

    def _may_commit(self, head: Head) -> bool:
        return True

    def _last_writer(self, head: Head) -> MemberId | None:
        is_due = self._config.save_last if head.finished else self.leaving.nobody_stays(head, self.session)
        if not is_due or head.stored(head.end.lineage):
            return None
        members = self.session.client.members
        counts = []
        for member in holders_of(head, members):
            record = members.record(member)
            if member == self.session.me:
                counts.append((self._failures_at(head.end.lineage), member))
            elif members.live(head, member):
                counts.append((record.unsaved if record and record.holds(head.end.lineage) else 0, member))
        attempts = ATTEMPTS_AT_END if head.finished else 1
        return next((member for failures, member in sorted(counts) if failures < attempts), None)

    def _awaits_save(self, head: Head) -> bool:
        return self._is_busy() or self._last_writer(head) is not None

    def _save_if_due(self, head: Head, out: list[Effect], between_steps: bool = False) -> None:
        if between_steps:
            self._save_between_steps(head, out)
        elif self._order is None and not self._is_pausing and self.held.lineage == head.end.lineage:
            if self._last_writer(head) == self.session.me:
                self._attempt_last_save()

    def _attempt_last_save(self) -> None:
        self._failures, self._last = self._failures_at(self.held.lineage), self.held.lineage
        if not self._is_busy(self._last):
            self._save()

    def _depart(self, out: list[Effect]) -> None:
        if self.session.phase in (Phase.REGISTERING, Phase.GONE):
            return
        head, held, saved = self._head(), self.held, ""
        is_committing = self.run is not None and self.run.state is RunState.COMPLETE
        is_idle = not is_committing and (head.stored(head.end.lineage) or not self._is_busy())
        if is_idle and self.leaving.nobody_stays(head, self.session) and self._last_writer(head) is None:
            saved = describe_saved(head)
        elif self.leaving.saves_alone(self.session) and self._order is None:
            is_needed = head.on_chain(held.lineage) and held.step > saved_step(head)
            if not is_needed or self._failures_at(held.lineage):
                saved = describe_saved(head)
            elif self._written is not None and self._written.lineage == held.lineage:
                saved = f"step {held.step} is saved for the next start ({self._written.name})"
            else:
                self._attempt_last_save()
        if saved:
            why = "it was given notice without a store" if self.leaving.is_alone else ENDED
            out.append(Exit(f"{why}, and {saved}", restart=True))
