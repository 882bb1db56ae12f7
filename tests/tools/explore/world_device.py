"""A symbolic device for ``World``: a sum records its contributors and their base states.

A chunk is the sorted tuple of (replica, base lineage, ranges) that have been added to it, so a wrong sum
shows as a wrong tuple. Answers to commands are queued in ``pending`` until the world delivers them.
"""

import copy
import hashlib

from emulator.virtual.job.ftar_model import GIVE_UP, FtarModel
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.geometry import Geometry, geometry
from ftruntime.protocol.ids import Lineage, Replica, Round, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.task import Part, Task

from .copies import clone

Share = tuple[Replica, Lineage, tuple[SampleRange, ...]]
Sum = tuple[Share, ...]


class RoundBuffer:
    """Holds one rank's all-reduce buffers for one round: receive slots, send slots and reduced chunks."""

    __slots__ = ("is_withdrawn", "plan", "reduced", "slots", "task", "taken")

    def __init__(self, plan: Plan, task: Task) -> None:
        self.plan, self.task = plan, task
        self.is_withdrawn = False
        self.slots: dict[int, Sum] = {}
        self.taken: dict[int, Sum] = {}
        self.reduced: list[Sum] = []  # finished chunks in the order of finishing

    def clone(self) -> RoundBuffer:
        other = copy.copy(self)
        other.slots, other.taken, other.reduced = dict(self.slots), dict(self.taken), list(self.reduced)
        return other


class WorldDevice:
    """Imitates a GPU with symbolic sums. ``state`` is its (step, lineage); ``wrong`` lists violations.

    flipped:    whether a bit of the state was flipped, so that the state no longer matches its lineage
    overflows:  whether the next gradient will contain an infinity or a NaN
    """

    __slots__ = (
        "_config",
        "_replica",
        "buffers",
        "flipped",
        "frozen",
        "ftar",
        "gradient",
        "kept_sums",
        "overflows",
        "pending",
        "staged",
        "state",
        "wrong",
    )

    def __init__(self, config: JobConfig, replica: Replica, state: tuple[Step, Lineage]) -> None:
        self._config, self._replica = config, replica
        self.state = state
        self.ftar = FtarModel(config) if config.ftar.sums == "ftar" else None
        self.flipped = self.overflows = False
        self.gradient: Share | None = None
        self.buffers: dict[Round, RoundBuffer] = {}
        self.kept_sums: dict[Round, tuple[Sum, ...]] = {}
        self.frozen: dict[Lineage, tuple[Step, Lineage]] = {}
        self.staged: tuple[Step, Lineage] | None = None
        self.pending: tuple[e.Event, ...] = ()
        self.wrong: tuple[str, ...] = ()

    def clone(self) -> WorldDevice:
        other = copy.copy(self)
        other.buffers = {round: buffer.clone() for round, buffer in self.buffers.items()}
        other.ftar = clone(self.ftar)
        other.frozen, other.kept_sums = dict(self.frozen), dict(self.kept_sums)
        return other

    # -- commands ------------------------------------------------------------------------------

    def launch(self, effect: f.Launch) -> None:
        """Compute the symbolic gradient of the task's samples, and queue an event for each bucket."""
        self._open(effect.plan, effect.task)
        share = (self._replica, self.state[1], effect.task.ranges)
        if effect.reuse and share != self.gradient:
            self.wrong += (f"round {effect.plan.round} reuses a gradient that is not its own",)
        if effect.kept and self.gradient != (*share[:2], effect.task.ranges[: effect.kept]):
            self.wrong += (f"round {effect.plan.round} adds to a gradient that is not its own",)
        self.gradient = share
        for bucket in range(len(self._config.ftar.buckets)):
            self.pending += (e.BucketReady(effect.plan.round, bucket, not self.overflows),)
        self.overflows = False
        if effect.task.members == 1:
            buffer = self.buffers[effect.plan.round]
            buffer.reduced = [(share,)] * self._shape(effect.task).finished_total

    @property
    def half_sent(self) -> Round:
        """The round of which the device has reported some buckets and reports another next, or 0."""
        event = self.pending[0] if self.pending else None
        if isinstance(event, e.BucketReady) and event.bucket and event.round in self.buffers:
            return event.round
        return 0

    def withdraw(self) -> e.Withdrawn:
        """Report the buckets of ``half_sent`` again. They do not fit those that its ring has already got."""
        following = self.pending[0]
        assert isinstance(following, e.BucketReady)
        buffer = self.buffers[following.round]
        buffer.is_withdrawn = True
        if buffer.task.members == 1:
            buffer.reduced = [self._own(buffer)] * len(buffer.reduced)
        again = (e.BucketReady(following.round, bucket) for bucket in range(following.bucket))
        self.pending = (*again, *self.pending)
        return e.Withdrawn(following.round)

    def is_hidden_from_ftar(self, event: e.Event) -> bool:
        """Whether ``event`` reports a bucket of a withdrawn round, which a driver tells only the protocol."""
        buffer = self.buffers.get(event.round) if isinstance(event, e.BucketReady) else None
        return buffer is not None and buffer.is_withdrawn

    @property
    def sums(self) -> bytes:
        """Return a checksum of the device's state, which changes if a bit flip was injected."""
        digest = hashlib.blake2b(self.state[1].encode(), digest_size=8).digest()
        return digest[::-1] if self.flipped else digest

    def hold(self, effect: f.Hold) -> None:
        self._open(effect.plan, effect.task)

    def _open(self, plan: Plan, task: Task) -> None:
        self.buffers[plan.round] = RoundBuffer(plan, task)

    def _shape(self, task: Task) -> Geometry:
        ftar = self._config.ftar
        if self.ftar is None:
            return ftar.shape(task.members)
        return geometry(ftar.buckets, task.members, ftar.chunk_bytes, ftar.slots)

    def arrived(self, round: Round, seq: int, data: object) -> None:
        """Put a received chunk into its slot, overwriting the previous one even if that was not consumed."""
        buffer = self.buffers.get(round)
        if buffer is not None:
            assert isinstance(data, tuple)
            buffer.taken[seq % self._config.ftar.slots] = data

    def post(self, effect: f.Post) -> Sum | None:
        """Do one step of the ring all-reduce, and return the chunk for the right neighbour, or None."""
        buffer = self.buffers[effect.round]
        if effect.give >= 0 and not effect.filled:
            buffer.slots[effect.give] = self._produce(buffer, effect.take)
        elif effect.take >= 0:
            buffer.reduced.append(buffer.taken[effect.take % self._config.ftar.slots])
        return buffer.slots[effect.give] if effect.send else None

    def _own(self, buffer: RoundBuffer) -> Sum:
        if buffer.is_withdrawn:
            return ((self._replica, "withdrawn", ()),)
        return (self.gradient,) if buffer.task.part is Part.CONTRIBUTE and self.gradient else ()

    def _produce(self, buffer: RoundBuffer, take: int) -> Sum:
        own = self._own(buffer)
        if take < 0:
            return own
        step = self._shape(buffer.task).locate(take).step
        received = buffer.taken[take % self._config.ftar.slots]
        total = tuple(sorted(received + own)) if step < buffer.task.members - 1 else received
        if step >= buffer.task.members - 2:
            buffer.reduced.append(total)
        return total

    def tapped(self, round: Round, index: int) -> Sum:
        return (self.kept_sums.get(round) or self.buffers[round].reduced)[index]

    def store_tap(self, round: Round, data: object) -> None:
        assert isinstance(data, tuple)
        buffer = self.buffers[round]
        buffer.reduced.append(data)
        pieces = self._config.ftar.shape(buffer.task.members).finished_total
        if len(buffer.reduced) == pieces:  # FTAR's ring has more chunks than a tap has pieces
            buffer.reduced += [data] * (self._shape(buffer.task).finished_total - pieces)

    def apply(self, effect: f.Apply) -> None:
        """Advance the state by one step, and note in ``wrong`` if the sums or the base are not the plan's."""
        plan, buffer = effect.plan, self.buffers[effect.plan.round]
        expected = tuple(
            sorted(
                (m.replica, plan.base.lineage, r) for m, r in zip(plan.contributors, plan.ranges, strict=True)
            )
        )
        total = self._shape(buffer.task).finished_total
        if buffer.reduced != [expected] * total:
            self.wrong += (f"round {plan.round} applied {buffer.reduced}, not {expected}",)
        if self.state[1] != plan.base.lineage:
            self.wrong += (f"round {plan.round} applied onto {self.state}",)
        if not effect.keep:
            del self.buffers[plan.round]
        self.state = (plan.base.step + 1, plan.lineage_after)
        self.gradient = None
        self.pending += (e.Applied(plan.round),)

    def abort(self, round: Round) -> None:
        """Let FTAR notice the abort as this device's next event, since it waits for no backward pass."""
        if self.ftar is not None and round in self.ftar.rings:
            self.pending = (e.TimerFired(GIVE_UP, round), *self.pending)

    def drop(self, round: Round, is_awaited: bool = False) -> None:
        """Forget ``round``. A real device still ends its backward pass. This one reports that only if it
        ``is_awaited``, because an event that the rank ignores would only add states to explore."""
        self.buffers.pop(round, None)
        self.pending = tuple(
            event
            for event in self.pending
            if getattr(event, "round", None) != round or (is_awaited and isinstance(event, e.BucketReady))
        )

    def whole(self, round: Round) -> bool:
        """Whether every chunk of ``round`` is reduced here."""
        buffer = self.buffers.get(round)
        return buffer is not None and len(buffer.reduced) == self._shape(buffer.task).finished_total

    def stage(self, target: tuple[Step, Lineage], data: object) -> None:
        """Simulate receiving a piece of the state ``target`` during catch-up. Record a violation if ``data``,
        which identifies the state that the piece came from, is not ``target``."""
        if data != target:
            self.wrong += (f"staged a range of {data} as one of {target}",)
        self.staged = target

    def install(self, effect: f.InstallStaged) -> None:
        if self.staged != (effect.step, effect.lineage):
            self.wrong += (f"installed {effect.lineage} but {self.staged} is staged",)
        self.state, self.staged, self.gradient = (effect.step, effect.lineage), None, None
        self.flipped = False
        self.pending += (e.Applied(-1),)

    def freeze(self, effect: f.Freeze) -> None:
        if self.state != (effect.step, effect.lineage):
            self.wrong += (f"froze {effect.lineage} while holding {self.state}",)
        self.frozen[effect.lineage] = self.state  # what a copy made now really contains
