"""Predicts and reports the step time from the GPU operations that ranks recorded on mock GPUs."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ..gpu.timing import perfetto
from ..gpu.timing.costs import HOST, Costs
from ..gpu.timing.prediction import WAITING, Prediction, predict, representatives, typical_steps
from ..gpu.timing.recording import Recording, read_recordings, write_recordings

FILE = "operations.json.xz"
_PART = "operations-of-"
FAMILY_NAMES = {
    "products": "matmuls",
    "memory": "memory-bound kernels",
    "collectives": "communication",
    "guessed": "work whose cost is guessed",
    HOST: "kernel launches",
    WAITING: "waiting for other ranks",
}
MAX_GUESSES = 4


class Timing(NamedTuple):
    """Holds the settings for predicting a step's time: the GPU's costs and peak, and the user's options."""

    costs: Costs
    peak_flops: float
    tokens_per_gpu: float | None
    trace_file: Path | None


def save_recordings(folder: Path, recordings: list[Recording]) -> None:
    if recordings:
        write_recordings(folder / f"{_PART}{socket.gethostname()}-{os.getpid()}", recordings)


def take_recordings(folder: Path) -> list[Recording]:
    """Read all ranks' recorded GPU operations, delete their files, and return a representative subset."""
    files = sorted(folder.glob(f"{_PART}*"))
    recordings = [recording for file in files for recording in read_recordings(file)]
    for file in files:
        file.unlink()
    return representatives(recordings)


def predict_step(folder: Path, timing: Timing, keep: bool) -> Prediction | None:
    """Predict the step time from the GPU operations recorded in ``folder``, or return None without any. Write
    a Perfetto trace if ``timing`` asks for one. With ``keep``, the recordings stay in the folder."""
    if not (recordings := take_recordings(folder)):
        return None
    if keep:
        write_recordings(folder / FILE, recordings, preset=6)
    if timing.trace_file is not None:
        timing.trace_file.write_bytes(perfetto.trace(typical_steps(recordings, timing.costs)))
    return predict(recordings, timing.costs, timing.peak_flops, timing.tokens_per_gpu)


def duration_text(step: Prediction) -> str:
    """Format a predicted step time with its uncertainty range, or only the range if it is mostly a guess."""
    interval = f"{step.low_seconds:.3g} to {step.high_seconds:.3g} s"
    return interval if step.mostly_guessed else f"{step.seconds:.3g} s ({interval})"


def headline(step: Prediction | None, is_disturbed: bool = False) -> str:
    """Return the line that says how long a step takes, what limits it, and how much of it is guessed.
    ``is_disturbed`` says that steps were left out, because a replica was missing from them."""
    if step is None and is_disturbed:
        return (
            "step time: not predicted, because too few steps had all replicas: train three more steps, or "
            "inject no faults"
        )
    if step is None:
        return "step time: not predicted, because no torch.optim.Optimizer has stepped twice on a GPU"
    limit = "" if step.limit == "guessed" else f", limited by {FAMILY_NAMES.get(step.limit, step.limit)}"
    return f"predicted step time: {duration_text(step)}{limit}; {step.guessed_share:.0%} of it is guessed"


def details(step: Prediction, timing: Timing) -> Iterator[str]:
    """Yield the summary's further lines about the time of a step."""
    if not step.mostly_guessed:
        yield f"MFU {step.mfu:.0%}, exposed communication {step.exposed_communication:.0%}"
    if (tokens := step.tokens_per_second_per_gpu) is not None:
        shared = "" if timing.tokens_per_gpu else ", if each rank has its own batch (else give --tokens)"
        slow, fast = (tokens * step.seconds / end for end in (step.high_seconds, step.low_seconds))
        rate = f"{slow:,.0f} to {fast:,.0f}" if step.mostly_guessed else f"{tokens:,.0f}"
        yield f"{rate} tokens a second for each GPU{shared}"
    if guesses := list(step.guessed_seconds.items())[:MAX_GUESSES]:
        parts = (f"{s:.2g} s {FAMILY_NAMES.get(name, name)}" for name, s in guesses)
        yield f"guessed parts of a step: {', '.join(parts)}"
    busy = (f"{s:.2g} s {FAMILY_NAMES.get(family, family)}" for family, s in step.busy_seconds.items())
    yield f"a step's work, which may overlap: {', '.join(busy) or 'none'}"
    if timing.costs.factors:
        factors = (f"{family} x {factor:.2f}" for family, factor in timing.costs.factors.items())
        yield f"calibrated durations: {', '.join(factors)}"
    if timing.trace_file is not None:
        yield f"open {timing.trace_file} in ui.perfetto.dev to see the step"
