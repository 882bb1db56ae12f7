"""Measures in a Trainer's rank what a forecast must know of the job, besides its memory and its step."""

import logging
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, wraps
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from torch import Tensor

from ftruntime.protocol.config import JobConfig
from ftruntime.train.feeds.bookmarks import Bookmarks
from ftruntime.train.feeds.damage import SampleError
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.job import Job
from ftruntime.train.loop.step import Step
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.replica_collectives import distinct
from ftruntime.train.model.shards import ShardLayout
from ftruntime.train.state.state_tensor import PER_RANK
from ftruntime.train.state.trainee import TorchTrainee

from ..gpu.cuda_module import replace
from ..gpu.machine import Machine
from ..gpu.models import model_name
from ..gpu.timing.costs import costs_of
from ..gpu.timing.recording import Recorder
from ..gpu.timing.replay import replay
from .planning import Caveat, ModelSize, Pause, Seeking
from .report import Seen, report
from .settings import DryRunSettings

SEEK_S: Final = 1.0  # for so long a stream is read to learn its speed, but for one batch at least
SEEK_BATCHES: Final = 4096
TIMED_PAUSES: Final = 8  # of a process


def model_size(trainee: TorchTrainee, layout: ReplicaLayout) -> ModelSize:
    """Return the size of the replica's model. All its ranks call this together.

    A DTensor knows its whole size, and each pipeline stage has its own. The shards of a ``Job`` do not, so
    those of the ranks that have run stand for the ranks with the same role.
    """
    content, trained = trainee.content, set(trainee.params)
    is_job = isinstance(layout, ShardLayout)
    in_stage = layout.ranks // layout.stages

    def share(param: Tensor | None) -> float:
        if not is_job:
            return 1
        return 1 / layout.copies(param) if param is not None and param in trained else 1 / layout.batch_ranks

    state_bytes = 0.0
    for part, owner in zip(content.parts, content.owners, strict=True):
        is_own = part.path[0] == PER_RANK and not is_job  # each rank stores it, as under ZeRO
        state_bytes += part.tensor.nbytes * (in_stage if is_own else share(owner))
    counts = [sum(p.numel() * share(p) for p in params) for params in (content.param_names, trained)]
    # By role: how many ranks or stages it stands for, and the sizes that its ranks have.
    role = (layout.batch_index > 0) if is_job else layout.stage
    found = defaultdict[int, list[tuple[float, ...]]](list)
    for held in distinct((role, (*counts, state_bytes), layout.position if is_job else 0)):
        found[held.value[0]].append(held.value[1])
    first = layout.ranks // layout.batch_ranks
    weights = [first, layout.ranks - first] if is_job else [1] * layout.stages
    means = [[fmean(each) for each in zip(*(found[n] or found[0]), strict=True)] for n in range(len(weights))]
    sizes = (round(sum(w * mean[at] for w, mean in zip(weights, means, strict=True))) for at in range(3))
    parameters, trained_parameters, whole_bytes = sizes
    mesh = {"dp": layout.batch_ranks} if is_job else {dim.name: len(dim.ranks) for dim in layout.dims}
    return ModelSize(parameters, trained_parameters, whole_bytes, mesh)


def seeking(feed: IteratedFeed, config: JobConfig) -> Seeking | None:
    """Time a new reader of the first shard, unless the stream has a state with which it can seek."""
    with suppress(SampleError):  # the step that trains such a batch reports it
        if feed._can_seek:
            return None
        reader = feed._open_shard(0, Bookmarks(None, 1))
        reader.get(0)  # which fills its buffers
        began_s, batches = time.monotonic(), 0
        while not batches or (batches < SEEK_BATCHES and time.monotonic() < began_s + SEEK_S):
            reader.get(batches := batches + 1)
        in_step = config.samples_per_step * config.replicas / feed._shards / feed.batch
        length = round(reader.length / reader.stride / in_step) or None
        return Seeking((time.monotonic() - began_s) / batches * in_step, length)
    return None


def watch_pauses(dry_run: DryRunSettings, machine: Machine) -> None:
    """Report the periods of ``step.due``, and predict the time of the work in each ``job.pause()``."""
    usual_due, usual_pause = Step.due, Job.pause
    periods: list[int] = []  # that are due in the latest step for which the script has asked
    timed: list[int] = []  # the steps of the pauses
    asked_in = -1

    @cache
    def note(**fields: Any) -> None:
        report(dry_run.folder, Seen(**fields))

    @wraps(usual_due)
    def due(step: Step, every: int, all_replicas: bool = False) -> bool:
        nonlocal asked_in
        is_due = not dry_run.times_steps and usual_due(step, every, all_replicas)
        if asked_in != step.number:
            asked_in = step.number
            periods.clear()
        note(asked_every=every)
        if is_due:
            note(due_every=every)
            periods.append(every)
        return is_due

    @wraps(usual_pause)
    @contextmanager
    def pause(job: Job) -> Iterator[None]:
        work, steps = job._work, machine.recorder
        is_timed = work is not None and work.plan is not None and len(timed) < TIMED_PAUSES
        is_timed = is_timed and steps.is_provisional  # which the recorder of an outer pause is not
        with usual_pause(job):
            if work is None or not is_timed:
                yield
                return
            machine.recorder = own = Recorder()
            try:
                yield
            finally:
                machine.recorder = steps
            timeline, *_ = replay([own.take("", 0)], costs_of(model_name(dry_run.gpus)))
            since = work.step - timed[-1] if timed else 0
            every = periods[-1] if periods and asked_in == work.step else since or None
            note(pause=Pause(every, max((span.end_s for span in timeline.spans), default=0.0)))
            timed.append(work.step)

    replace(Step, due=due)
    replace(Job, pause=pause)


class StartWarnings(logging.Handler):
    """If it ``listens``, reports the runtime's warnings until the first step. Faults cause later ones."""

    def __init__(self, folder: Path, listens: bool) -> None:
        super().__init__(logging.WARNING)
        self._folder = folder
        if listens:
            logging.getLogger("fthsdp").addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        report(self._folder, Seen(warning=Caveat("runtime", record.getMessage())))

    def close(self) -> None:
        logging.getLogger("fthsdp").removeHandler(self)
