"""Gathers the recordings of a rehearsal's processes, and reports the step that they predict."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ..timing import perfetto
from ..timing.costs import Costs
from ..timing.prediction import Prediction, predict, representatives, typical_steps
from ..timing.recording import Recording, read_recordings, write_recordings

FILE = "operations.json.xz"
_PART = "operations-of-"
FAMILY_NAMES = {"memory": "kernels that memory limits", "guessed": "kernels whose cost is guessed"}


class Timing(NamedTuple):
    """What the user has asked of the prediction."""

    costs: Costs
    peak_flops: float
    tokens_per_gpu: float | None
    trace_file: Path | None


def save_recording(folder: Path, recording: Recording) -> None:
    write_recordings(folder / f"{_PART}{os.getpid()}", [recording])


def take_recordings(folder: Path) -> list[Recording]:
    """Return the recordings that a prediction needs, and delete the files of all processes."""
    files = sorted(folder.glob(f"{_PART}*"))
    recordings = [recording for file in files for recording in read_recordings(file)]
    for file in files:
        file.unlink()
    return representatives(recordings)


def predict_step(folder: Path, timing: Timing, keep: bool) -> Prediction | None:
    """Predict the step and write its trace. ``keep`` leaves the operations in the folder."""
    if not (recordings := take_recordings(folder)):
        return None
    if keep:
        write_recordings(folder / FILE, recordings, preset=6)
    if timing.trace_file is not None:
        timing.trace_file.write_bytes(perfetto.trace(typical_steps(recordings, timing.costs)))
    return predict(recordings, timing.costs, timing.peak_flops, timing.tokens_per_gpu)


def lines(step: Prediction | None, timing: Timing) -> Iterator[str]:
    """Yield the summary's lines about the time of a step."""
    if step is None:
        yield "step time: not predicted, because no torch.optim.Optimizer has stepped twice on a GPU"
        return
    yield (
        f"step time: {step.seconds:.3g} s predicted ({step.low_seconds:.3g} to {step.high_seconds:.3g} s), "
        f"MFU {step.mfu:.0%}, exposed communication {step.exposed_communication:.0%}"
    )
    if (tokens := step.tokens_per_second_per_gpu) is not None:
        shared = "" if timing.tokens_per_gpu else ", if each rank has its own batch (else give --tokens)"
        yield f"{tokens:,.0f} tokens a second for each GPU{shared}"
    busy = (f"{s:.2g} s {FAMILY_NAMES.get(family, family)}" for family, s in step.busy_seconds.items())
    yield f"a step's work, which may overlap: {', '.join(busy) or 'none'}"
    if timing.costs.factors:
        factors = (f"{family} x {factor:.2f}" for family, factor in timing.costs.factors.items())
        yield f"calibrated durations: {', '.join(factors)}"
    if timing.trace_file is not None:
        yield f"open {timing.trace_file} in ui.perfetto.dev to see the step"
