"""Derives job-file values, such as the step time, from the output folder of a mock-GPU run or a real run.

*Typed* values are those that the user has given, by dotted key such as ``layout.replicas``.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from conformance.checker import BadEntry
from conformance.journals.run_log import read_config
from emulator.rehearsal.planning import FILE, Planning, read_planning
from emulator.rehearsal.progress import PROGRESS
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.rank_memory import GRADIENT_VALUE_BYTES

from .job import GIB, Source
from .real_run import UNREADABLE, measure_run

LEAST_FAILURES = 3  # Fewer failures of a real run say too little about their rate.
REHEARSE = "fthsdp run --replicas 2 --folder FOLDER"


class Figure(NamedTuple):
    """A value for a key of the job file, and where it comes from."""

    value: Any
    source: Source


Figures = dict[str, Figure]  # by a path such as "model.step_seconds"


class Folder(NamedTuple):
    """Describes the folder of an earlier run. ``planning`` is None unless the run was on mock GPUs."""

    path: Path
    config: JobConfig
    planning: Planning | None


def open_folder(path: Path) -> Folder:
    """Read the configuration in a folder. Raises ConfigError if it is no usable rehearsal or run."""
    try:
        planning = read_planning(path)
        if planning is not None and planning.problem:
            raise ConfigError(f"the dry run in {path} {planning.problem}; make it pass, with {REHEARSE}")
        config = read_config(path)
    except (FileNotFoundError, NotADirectoryError):
        remedy = "name the --folder of fthsdp run --replicas, or of fthsdp launch"
        raise ConfigError(f"{path} holds no dry run and no real run; {remedy}") from None
    except (OSError, msgspec.MsgspecError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None
    if planning is None and (config.initial_digest.startswith("miniature") or (path / PROGRESS).exists()):
        raise ConfigError(f"the dry run in {path} has no {FILE}; repeat it, with {REHEARSE}")
    return Folder(path, config, planning)


def figures_of(folders: list[Folder], typed: Mapping[str, Any]) -> Figures:
    """Return the values for job-file keys that ``folders`` supply, given the user's ``typed`` values.

    A real run's times win over a rehearsal's. Raises ConfigError.
    """
    if not folders:
        return {}
    folders = sorted(folders, key=lambda folder: folder.planning is None)
    figures, replicas, ranks = _layout(folders[-1], typed)
    for folder in folders:
        figures |= _settings(folder, replicas)
        if folder.planning is not None:
            figures |= _rehearsed(folder, folder.planning, ranks)
        else:
            figures = _model_size(folder, sum(folder.config.ftar.buckets)) | figures
            figures |= _measured(folder, replicas, ranks, typed)
    if "model.step_seconds" not in figures.keys() | typed.keys():
        raise ConfigError(
            f"{folders[-1].path} has no step time for replicas of {ranks:,} GPUs; type one, as --set "
            "model.step=20s, or add the folder of a real run with --from"
        )
    return figures


def _layout(folder: Folder, typed: Mapping[str, Any]) -> tuple[Figures, int, int]:
    """Return the job-file values for the layout, the number of replicas, and the ranks per replica. The
    replica size is that of the run in ``folder``, unless the user's ``typed`` values imply another."""
    gpus, replicas, ranks = (
        value if isinstance(value := typed.get(key), int) and value > 0 else 0
        for key in ("cluster.gpus", "layout.replicas", "layout.ranks_per_replica")
    )
    ranks = ranks or (gpus // replicas if replicas else 0) or folder.config.ranks_per_replica
    source = Source("typed", f"in replicas of {ranks:,} GPUs") if gpus or replicas else _source(folder)
    figures = {} if gpus and replicas else {"layout.ranks_per_replica": Figure(ranks, _source(folder))}
    replicas = replicas or (max(1, gpus // ranks) if gpus else folder.config.replicas)
    figures["cluster.gpus"] = Figure(replicas * ranks, source)
    figures["layout.replicas"] = Figure(replicas, source)
    return figures, replicas, ranks


def _source(folder: Folder) -> Source:
    return Source("measured", f"folder {folder.path}")


def _settings(folder: Folder, replicas: int) -> Figures:
    """Return the settings with which the script configured the runtime."""
    config = folder.config
    factor = folder.planning.timeout_factor if folder.planning else 1.0
    timeouts = msgspec.structs.asdict(config.timeouts)
    values = {
        "model.buckets": len(config.ftar.buckets),
        "runtime.catch_up": config.catch_up.mode,
        "runtime.window": config.catch_up.window,
        "runtime.gradient_retention": config.gradient_retention,
        "runtime.batch": config.batch,
        "runtime.microbatches": _microbatches(config),
        "runtime.checkpoint_every": config.checkpoint_every,
        "runtime.wire_dtype": config.ftar.wire_dtype,
        "runtime.slots": config.ftar.slots,
        "runtime.timeouts": {name: round(seconds / factor, 6) for name, seconds in timeouts.items()},
    }
    if replicas == config.replicas:
        values["layout.min_replicas"] = config.min_replicas
    return {key: Figure(value, _source(folder)) for key, value in values.items()}


def _microbatches(config: JobConfig) -> int:
    return max(1, config.samples_per_step // config.microbatch)


def _model_size(folder: Folder, gradient_bytes: int) -> Figures:
    parameters = gradient_bytes / GRADIENT_VALUE_BYTES * folder.config.ranks_per_replica
    return {"model.parameters": Figure(parameters, _source(folder))}


def _rehearsed(folder: Folder, planning: Planning, ranks: int) -> Figures:
    """Return job-file values from a mock-GPU run. Activation memory is taken to be the peak memory minus the
    state and the gradients. That is too much if the reduced gradients have set the peak."""
    measured = _source(folder)
    rehearsed_ranks = folder.config.ranks_per_replica
    other_size = "" if ranks == rehearsed_ranks else f", with replicas of {rehearsed_ranks:,} GPUs"
    predicted = Source("predicted", f"mock GPUs in {folder.path}{other_size}")
    activations = max(0, planning.peak_bytes - planning.state_bytes - planning.gradient_bytes)
    state_bytes = planning.state_bytes / planning.gradient_bytes * GRADIENT_VALUE_BYTES
    figures = _model_size(folder, planning.gradient_bytes) | {
        "model.state_bytes": Figure(state_bytes, measured),
        "model.activations_gib": Figure(activations / GIB, predicted),
        "cluster.hbm_gib": Figure(round(planning.memory_bytes / GIB, 2), Source("typed", "--mock-gpu")),
        "cluster.gpus_per_host": Figure(planning.gpus_per_host, Source("typed", "--mock-gpu")),
    }
    if planning.step_seconds and not other_size:
        low, high = planning.step_low_seconds, planning.step_high_seconds
        note = f"{predicted.note}, {low:.3g} to {high:.3g} s" if low and high else predicted.note
        figures["model.step_seconds"] = Figure(planning.step_seconds, Source("predicted", note))
    return figures


def _measured(folder: Folder, replicas: int, ranks: int, typed: Mapping[str, Any]) -> Figures:
    """Return the step time, the restart time and the time between failures, as measured in a real run.

    Step time and restart time depend on the size of a replica. So they are left out unless the run's replicas
    had ``ranks`` ranks, as in the planned job.
    """
    try:
        run = measure_run(folder.path)
    except (*UNREADABLE, BadEntry) as error:
        raise ConfigError(f"{folder.path} cannot be read: {error}") from None
    config = folder.config
    note = _source(folder).note
    figures = {}
    if ranks == config.ranks_per_replica and run.step_seconds:
        source = Source("measured", f"{note}, {run.steps:,} steps")
        figures["model.step_seconds"] = Figure(run.step_seconds, source)
    if ranks == config.ranks_per_replica and run.restart_seconds:
        source = Source("measured", f"{note}, {run.restarts:,} restarts")
        figures["failures.restart_seconds"] = Figure(run.restart_seconds, source)
    if run.failures >= LEAST_FAILURES and not typed.get("failures.trace"):
        gpus = config.replicas * config.ranks_per_replica
        scale = replicas * ranks / gpus
        source = Source("measured", f"{note}, {run.failures:,} failures")
        if scale != 1:
            source = Source("predicted", f"{source.note}, scaled from {gpus:,} GPUs")
        figures["failures.mtbf_minutes"] = Figure(run.seconds / run.failures / scale / 60, source)
    return figures
