"""Predicts the time of a step, and the figures that follow from it."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

import msgspec

from .costs import HOST, UNFITTED, Costs
from .recording import Recording, Step
from .replay import Span, Timeline, replay
from .work import FAMILY_OF

# The interval's upper end multiplies the durations of each family by these, and its lower end divides them.
UNCERTAINTY = {
    "products": 1.15,
    "attention": 1.25,
    "memory": 1.25,
    "collectives": 1.4,
    "convolutions": 1.5,
    "guessed": 2,
    HOST: 2,
}
PYTHON = 2  # further multiplies the host's time at the upper end, for a framework's Python between kernels
UNCHECKED = 1.3  # widens them all for a GPU that no published run has checked
ASSUMED = 1.5  # widens them for the kernels to which no coefficient was fitted
MOSTLY = 0.5  # If more of a step is guessed, only its interval is worth stating.
WAITING = "waiting"  # the limit of a step whose slowest rank mostly waits for others, as in a pipeline
TRAINING_PASSES = 3  # the backward pass has twice the products of the forward pass


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted time of one optimizer step. timing/README.md defines each figure."""

    seconds: float
    low_seconds: float
    high_seconds: float
    tokens_per_second_per_gpu: float | None
    mfu: float
    exposed_communication: float
    busy_seconds: dict[str, float]
    limit: str = ""
    guessed_share: float = 0.0
    guessed_seconds: dict[str, float] = {}
    forward_flops: float = 0.0

    @property
    def mostly_guessed(self) -> bool:
        return self.guessed_share > MOSTLY


class TypicalStep(NamedTuple):
    """The step of median duration at one rank."""

    rank: int
    start_s: float
    end_s: float
    before: Step
    after: Step
    timeline: Timeline

    @property
    def seconds(self) -> float:
        return self.end_s - self.start_s

    @property
    def forward_flops(self) -> int:
        return self.after.forward_flops - self.before.forward_flops

    @property
    def model_flops(self) -> int:
        """Return the step's FLOPs as MFU counts them, without activation recomputation."""
        backward = self.after.backward_flops - self.before.backward_flops
        return min(TRAINING_PASSES * self.forward_flops, self.forward_flops + backward)


def representatives(recordings: Sequence[Recording]) -> list[Recording]:
    """Return the recordings that a prediction needs: those of one job, omitting duplicate ranks."""
    jobs = defaultdict[str, list[Recording]](list)
    for recording in sorted(recordings, key=lambda each: (each.job, each.rank)):
        if len(_boundaries(recording)) > 1:
            jobs[recording.job].append(recording)
    job = max(jobs.values(), key=lambda ranks: sum(len(each.steps) for each in ranks), default=[])
    # The stages of a pipeline wait for each other, even those that do the same work.
    if any(work.kind == "send" for each in job for work in each.works):
        return job
    distinct: dict[object, Recording] = {}
    for each in job:
        distinct.setdefault(frozenset(work._replace(group="") for work in each.works), each)
    return list(distinct.values())


def _boundaries(recording: Recording) -> list[int]:
    """Return the indices of the steps of the optimizer that has stepped most often."""
    counts = Counter(step.optimizer for step in recording.steps)
    leading = max(counts, key=counts.__getitem__, default=None)
    return [index for index, step in enumerate(recording.steps) if step.optimizer == leading]


def typical_steps(recordings: Sequence[Recording], costs: Costs) -> list[TypicalStep]:
    """Return each rank's step of median predicted time, to leave out warm-up, evaluations and checkpoints."""
    typical = []
    for recording, timeline in zip(recordings, replay(recordings, costs), strict=True):
        ends_s = timeline.step_ends_s
        steps = [
            TypicalStep(
                recording.rank, ends_s[a], ends_s[b], recording.steps[a], recording.steps[b], timeline
            )
            for a, b in pairwise(_boundaries(recording))
        ]
        typical.append(sorted(steps, key=lambda step: step.seconds)[(len(steps) - 1) // 2])
    return typical


def step_seconds(recordings: Sequence[Recording], costs: Costs) -> float:
    return max(step.seconds for step in typical_steps(recordings, costs))


def predict(
    recordings: Sequence[Recording], costs: Costs, peak_flops: float, tokens_per_gpu: float | None = None
) -> Prediction:
    """Predict a training step's time from the ranks' recorded GPU operations. ``recordings`` comes from
    ``representatives``, and must not be empty.

    Without ``tokens_per_gpu``, the tokens are those that a rank looks up in its embedding.
    """
    steps = typical_steps(recordings, costs)
    slowest = max(steps, key=lambda step: step.seconds)
    seconds = max(slowest.seconds, costs.launch_s)
    tokens = tokens_per_gpu or max(step.after.tokens - step.before.tokens for step in steps)
    busy = defaultdict[str, float](float)
    guessed = defaultdict[str, float](float)
    for span in spans_between(slowest.timeline, slowest.start_s, slowest.end_s):
        family = FAMILY_OF[span.work.kind]
        busy[family] += costs.seconds(span.work)
        if costs.is_guessed(span.work):
            guessed[span.work.name] += costs.seconds(span.work)
    communicates = any(FAMILY_OF[work.kind] == "collectives" for each in recordings for work in each.works)
    alone_s = step_seconds(recordings, costs.scaled({"collectives": 0})) if communicates else seconds
    # The time in which a GPU waits for its host rests on an assumed cost of a launch, so it is a guess too.
    guessed[HOST] = max(0.0, seconds - step_seconds(recordings, costs.scaled({HOST: 0})))
    parts = busy | {"collectives": seconds - alone_s, HOST: guessed[HOST]}
    parts[WAITING] = seconds - sum(parts.values())
    doubt = 1 if costs.checked or costs.factors else UNCHECKED
    slower = {family: doubt * factor for family, factor in UNCERTAINTY.items()} | {UNFITTED: ASSUMED}
    # What the model leaves out can only lengthen a step.
    left_out = {HOST: PYTHON, "products": costs.power_limited, "attention": costs.power_limited}
    return Prediction(
        seconds=seconds,
        low_seconds=step_seconds(recordings, costs.scaled({key: 1 / x for key, x in slower.items()})),
        high_seconds=step_seconds(recordings, costs.scaled(slower).scaled(left_out)),
        tokens_per_second_per_gpu=tokens / seconds if tokens else None,
        mfu=fmean(step.model_flops for step in steps) / seconds / peak_flops,
        exposed_communication=max(0.0, 1 - alone_s / seconds),
        busy_seconds=_longest_first(busy),
        limit=max(parts, key=parts.__getitem__),
        guessed_share=min(1.0, sum(guessed.values()) / seconds),
        guessed_seconds=_longest_first(guessed),
        forward_flops=fmean(step.forward_flops for step in steps),
    )


def _longest_first(seconds: dict[str, float]) -> dict[str, float]:
    return dict(sorted((item for item in seconds.items() if item[1]), key=lambda item: -item[1]))


def spans_between(timeline: Timeline, start_s: float, end_s: float) -> list[Span]:
    return [span for span in timeline.spans if start_s < span.end_s <= end_s]
