"""The list of what one process has queued on its GPUs during its first steps, and the file that stores it."""

import contextlib
import lzma
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from operator import add, sub
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import write_atomic
from ftruntime.system.formats import checked_json

from ..models import MAX_DEVICES
from .work import Work

FORMAT: Final = 2  # 2 adds ``Work.by_ftar``
MAX_STEPS: Final = 6
MIN_STEPS_IF_DROPPED: Final = 3  # between two, the only step might be one with a save or an evaluation
MAX_ENTRIES: Final = 3_000_000

# An entry is an action, a stream, and a number whose meaning depends on the action.
Entry: TypeAlias = tuple[int, int, int]
Captured: TypeAlias = list[Entry | Callable[[], None]]  # what each replay of a CUDA graph adds
LAUNCH: Final = 0  # the host queues the work with this index
REPLAY: Final = 1  # a CUDA graph does, which costs the host nothing
ARRIVE: Final = 2  # the stream waits for the send with this index, which another rank has queued
RECORD: Final = 3  # the stream records this event
WAIT: Final = 4  # the stream waits for this event
SYNC_EVENT: Final = 5  # the host waits for this event
SYNC_STREAM: Final = 6  # the host waits for the stream
STEP: Final = 7  # the optimizer step with this index ends on the stream
GRAPH_EVENT: Final = 0  # orders a replay with its stream; torch's events count from 1


def stream_name(stream: int) -> str:
    number, device = divmod(stream, MAX_DEVICES)
    return f"stream {number} of cuda:{device}" if number else f"the default stream of cuda:{device}"


class Step(msgspec.Struct, array_like=True):
    """Holds a process's cumulative tokens and FLOPs at an optimizer step. Attention FLOPs ignore masks."""

    optimizer: int
    tokens: int
    forward_flops: int
    backward_flops: int


class Recording(msgspec.Struct):
    """Lists the work that one rank's host has queued, in order. Ranks with the same ``job`` ran together."""

    job: str
    rank: int
    works: list[Work]
    entries: list[Entry]
    steps: list[Step]


class _File(msgspec.Struct):
    format: int
    recordings: list[Recording]


class _Settled(NamedTuple):
    """Holds the numbers of entries and of steps that stay, and the ``_totals`` at their end."""

    entries: int
    steps: int
    totals: tuple[int, ...]


class Recorder:
    """Records GPU operations until an optimizer has made ``MAX_STEPS`` steps, and then calls ``on_full``.

    on_step:   called after each step, with the number of steps that its optimizer has made
    captured:  while a CUDA graph is captured, the list that takes the entries in place of the recording
    is_provisional: whether each step must be confirmed with ``settle``
    dropped_steps:  how many steps ``settle`` has left out
    """

    def __init__(self) -> None:
        self.on_full: Callable[[], object] = lambda: None
        self.on_step: Callable[[int], object] = lambda steps: None
        self.active = True
        self.captured: Captured | None = None
        self._fused: list[tuple[int, int]] | None = None
        self._unrecorded_threads: set[int] = set()
        self._works: dict[Work, int] = {}
        self._entries: list[Entry] = []
        self._steps: list[Step] = []
        self._steps_of = Counter[int]()
        self._tokens = Counter[int]()  # by the rows of the embedding table
        self.forward_flops = 0
        self.backward_flops = 0
        self._backward_kernels = 0
        self._work_at_step: dict[int, int] = {}  # by optimizer
        self.is_provisional = False
        self.dropped_steps = 0
        self._settled = _Settled(0, 0, (0, 0, 0))
        self._dropped_totals: tuple[int, ...] = (0, 0, 0)
        self._first_amounts = Counter[str]()  # of the first step, if that was a usual one

    def add(self, action: int, stream: int, number: int = 0) -> None:
        """Append an entry to the recording, or to the CUDA graph that is being captured."""
        if self._unrecorded_threads and threading.get_ident() in self._unrecorded_threads:
            return
        if self.captured is not None:
            self.captured.append((REPLAY if action == LAUNCH else action, stream, number))
        elif self.active:
            self._entries.append((action, stream, number))
            if len(self._entries) >= MAX_ENTRIES:
                self._finish()

    def add_work(self, action: int, stream: int, work: Work) -> None:
        if self._unrecorded_threads and threading.get_ident() in self._unrecorded_threads:
            return  # or it would enter ``works``, by which ranks count as equal
        if self._fused is not None and not work.flops:
            self._fused.append((stream, work.bytes))
        elif self.active:
            self.add(action, stream, self._works.setdefault(work, len(self._works)))

    @contextlib.contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Leave out what this thread queues in this context, because only a dry run does it."""
        self._unrecorded_threads.add(threading.get_ident())
        try:
            yield
        finally:
            self._unrecorded_threads.remove(threading.get_ident())

    @contextlib.contextmanager
    def as_one_kernel(self, name: str) -> Iterator[None]:
        """Record the memory-bound kernels in this context as one fused kernel that moves all their bytes."""
        outer = self._fused
        parts: list[tuple[int, int]] = []
        self._fused = parts
        try:
            yield
        finally:
            self._fused = outer
            if parts:
                self.add_work(LAUNCH, parts[0][0], Work(name, "memory", bytes=sum(size for _, size in parts)))

    def order(self, earlier: int, later: int) -> None:
        """Make the stream ``later`` wait for all work queued so far on the stream ``earlier``."""
        self.add(RECORD, earlier, GRAPH_EVENT)
        self.add(WAIT, later, GRAPH_EVENT)

    def replay(self, captured: Captured, home: int, stream: int) -> None:
        """Replay on ``stream`` a CUDA graph that was captured on the stream ``home``."""
        self.order(stream, home)
        for each in captured:
            if callable(each):
                each()
            else:
                self.add(*each)
        self.order(home, stream)

    def count_flops(self, flops: int, backward: bool) -> None:
        if self.captured is not None:
            self.captured.append(lambda: self.count_flops(flops, backward))
        elif backward:
            self.backward_flops += flops
            self._backward_kernels += 1
        else:
            self.forward_flops += flops

    def count_tokens(self, tokens: int, vocabulary: int) -> None:
        if self.captured is not None:
            self.captured.append(lambda: self.count_tokens(tokens, vocabulary))
        else:
            self._tokens[vocabulary] += tokens

    def optimizer_stepped(self, stream: int, optimizer: int) -> None:
        """Record the end of a training step, if the model has run since this optimizer last stepped.

        Otherwise ignore the call, because not every optimizer step ends a training step. The ``Trainer`` also
        steps an optimizer to test it, or to update a few parameters at a time.
        """
        if self.captured is not None:
            self.captured.append(lambda: self.optimizer_stepped(stream, optimizer))
            return
        work = self.forward_flops + self._backward_kernels
        if work != self._work_at_step.get(optimizer, 0):
            self._work_at_step[optimizer] = work
            self.end_step(stream, optimizer)

    def end_step(self, stream: int, optimizer: int) -> None:
        """Mark the end of a step. ``optimizer`` is the number that identifies the optimizer that made it."""
        self._steps_of[optimizer] += 1
        if self.active:
            self._steps.append(Step(optimizer, *self._totals()))
            self.add(STEP, stream, len(self._steps) - 1)
            if self.active and not self.is_provisional and self._steps_of[optimizer] == MAX_STEPS:
                self._finish()
        self.on_step(self._steps_of[optimizer])

    def settle(self, keep: bool) -> None:
        """Keep or drop all that was recorded since the last call. Call it after each update. The kept steps
        then follow each other in the recording, as if there had been no others. The first step always stays,
        because it is never timed: its end is where the timing begins."""
        if not self.active:
            return
        self.dropped_steps += not keep
        if self._steps and not self._settled.steps:
            self._first_amounts = self._amounts() if keep else Counter()
        elif not keep:
            self.drop_unsettled()
            return
        self._settled = _Settled(len(self._entries), len(self._steps), self._totals())
        if self._most_steps() >= MAX_STEPS:
            self._finish()

    def _totals(self) -> tuple[int, ...]:
        """Return the tokens and the FLOPs of both passes so far, without those of dropped steps."""
        tokens = self._tokens[max(self._tokens, default=0)]  # smaller tables hold positions or types
        return tuple(map(sub, (tokens, self.forward_flops, self.backward_flops), self._dropped_totals))

    def _amounts(self) -> Counter[str]:
        """Return the FLOPs and bytes of each kind of recorded work."""
        works, amounts = list(self._works), Counter[str]()
        for work in (works[number] for action, _, number in self._entries if action in (LAUNCH, REPLAY)):
            amounts[work.kind] += work.flops + work.bytes
        return amounts

    def _most_steps(self) -> int:
        return max(Counter(step.optimizer for step in self._steps).values(), default=0)

    def drop_unsettled(self) -> None:
        entries, steps, totals = self._settled
        del self._entries[entries:], self._steps[steps:]
        self._dropped_totals = tuple(map(add, self._dropped_totals, map(sub, self._totals(), totals)))

    def _finish(self) -> None:
        self.active = False
        self.on_full()

    def take(self, job: str, rank: int) -> Recording:
        """Stop recording, and return the recorded GPU operations. A second call returns none."""
        if self.is_provisional:
            self.drop_unsettled()
        if self.dropped_steps and self._most_steps() < MIN_STEPS_IF_DROPPED:
            # A second step with no more work of any kind than the first has no save and no evaluation.
            if not Counter[str]() < self._amounts() - self._first_amounts <= self._first_amounts:
                self._entries, self._steps = [], []
        recording = Recording(job, rank, list(self._works), self._entries, self._steps)
        self.active = False
        self._entries = []
        self._steps = []
        return recording


def write_recordings(path: Path, recordings: Sequence[Recording], preset: int = 0) -> None:
    """Write recordings as JSON, compressed by xz with ``preset``. The file appears whole or not at all."""
    write_atomic(path, lzma.compress(msgspec.json.encode(_File(FORMAT, list(recordings))), preset=preset))


def read_recordings(path: Path) -> list[Recording]:
    """Read what ``write_recordings`` has written. Raises ConfigError and OSError."""
    try:
        content = lzma.decompress(path.read_bytes())
        return msgspec.json.decode(checked_json(content, FORMAT, path), type=_File).recordings
    except (lzma.LZMAError, msgspec.DecodeError) as error:
        raise ConfigError(f"{path} is no list of operations ({error}): repeat the dry run") from None
