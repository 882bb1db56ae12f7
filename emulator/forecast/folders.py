"""Derives job-file values, such as the step time, from the output folder of a mock-GPU run or a real run.

*Typed* values are those that the user has given, by dotted key such as ``layout.replicas``.
"""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from emulator.dry_run.planning import FILE, Planning, read_planning
from emulator.dry_run.progress import PROGRESS
from faultinject.checker import BadEntry
from faultinject.journals.run_log import read_config
from ftruntime.checkpoints.inventory import checkpoints_of, inventory
from ftruntime.checkpoints.object_path import is_url
from ftruntime.protocol.config import SAVE_MINUTES, JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.rank_memory import GRADIENT_VALUE_BYTES

from .job import GIB, PlannedJob, Seen, Sharding, Source, changed
from .real_run import UNREADABLE, measure_run
from .sizes import OPTIMIZER_BYTES, gpu_bytes, ranks_on_host, usual_host_bytes

LEAST_FAILURES = 3  # Fewer failures of a real run say too little about their rate.
LEAST_STEPS = 1000  # A script that ends sooner was shortened for its dry run.
MOST_DAYS = 365  # A script that ends later is stopped in another way.
DRY_RUN = "fthsdp run --replicas 2 --folder FOLDER"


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
    checkpoint_bytes: int = 0  # of a real run's newest, if that lies in a folder


def open_folder(path: Path) -> Folder:
    """Read the configuration in a folder. Raises ConfigError if it is no usable dry run or run."""
    try:
        planning = read_planning(path)
        if planning is not None and planning.problem:
            raise ConfigError(f"the dry run in {path} {planning.problem}; make it pass, with {DRY_RUN}")
        config = read_config(path)
        checkpoint_bytes = 0 if planning else _checkpoint_bytes(path)
    except FileNotFoundError, NotADirectoryError:
        remedy = "name the --folder of fthsdp run --replicas, or of fthsdp launch"
        raise ConfigError(f"{path} holds no dry run and no real run; {remedy}") from None
    except (OSError, msgspec.MsgspecError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None
    if planning is None and (config.initial_digest.startswith("miniature") or (path / PROGRESS).exists()):
        raise ConfigError(f"the dry run in {path} has no {FILE}; repeat it, with {DRY_RUN}")
    return Folder(path, config, planning, checkpoint_bytes)


def _checkpoint_bytes(path: Path) -> int:
    place = checkpoints_of(path)
    entries = inventory(place) if not is_url(place) and place.is_dir() else []
    return next((each.size_bytes for each in reversed(entries) if each.state in ("recorded", "milestone")), 0)


def figures_of(folders: list[Folder], typed: Mapping[str, Any]) -> Figures:
    """Return the values for job-file keys that ``folders`` supply, given the user's ``typed`` values.

    A real run's times win over a dry run's. Raises ConfigError.
    """
    if not folders:
        return {}
    folders = sorted(folders, key=lambda folder: folder.planning is None)
    figures, replicas, ranks = _layout(folders[-1], typed)
    for folder in folders:
        figures |= _settings(folder, replicas)
        if folder.planning is not None:
            figures |= _of_dry_run(folder, folder.planning, ranks)
        else:
            figures = _model_size(folder) | figures
            figures |= _measured(folder, replicas, ranks, typed)
    if "model.step_seconds" not in figures.keys() | typed.keys():
        raise ConfigError(
            f"{folders[-1].path} has no step time for replicas of {ranks:,} GPUs; type one, as --set "
            "model.step=20s, or add the folder of a real run with --from"
        )
    step = figures.get("model.step_seconds")
    step_s = typed.get("model.step_seconds", step and step.value)
    if isinstance(step_s, int | float) and 0 < step_s < math.inf:  # Any other is refused later.
        for folder in folders:
            figures |= _in_steps(folder, step_s)
    return figures


def with_seen(job: PlannedJob, folders: list[Folder]) -> PlannedJob:
    """Return ``job`` with what ``folders`` show beyond the keys of a job file. A dry run shows more."""
    if not folders:
        return job
    folder = max(reversed(folders), key=lambda folder: folder.planning is not None)
    planning = folder.planning
    seen = Seen(sharding=_sharding(folder, job), warnings=tuple(_warnings(folder, job)))
    if planning is not None:
        # The difference from the arithmetic for the dry run's own layout also holds for another layout.
        tried = msgspec.structs.replace(job, seen=seen, recorded=())
        own = {"layout.replicas": Figure(folder.config.replicas, _source(folder))}
        own |= figures_of([folder], {"model.step_seconds": job.model.step_seconds})
        for path, figure in own.items():
            tried = changed(tried, path, figure.value)
        tried = changed(tried, "runtime.on_gpu_loss", "restart")
        is_predicted = job.source_of("model.step_seconds").kind == "predicted"
        host_bytes = planning.host_needed_bytes
        seen = msgspec.structs.replace(
            seen,
            gpu_bytes=planning.needed_bytes and planning.needed_bytes - gpu_bytes(tried),
            host_bytes=host_bytes and (host_bytes - usual_host_bytes(tried)) // ranks_on_host(tried),
            growth_bytes=planning.growth_bytes,
            commit_seconds=planning.commit_seconds,
            step_high_seconds=planning.step_high_seconds if is_predicted else None,
        )
    return msgspec.structs.replace(job, seen=seen)


def _warnings(folder: Folder, job: PlannedJob) -> Iterator[str]:
    planning = folder.planning
    if planning is not None:
        is_predicted = job.source_of("model.step_seconds").kind == "predicted"
        # The forecast has a step time, and gives the cost of a seek itself.
        outdated = {"no_step_time", "no_seek", *([] if is_predicted else ["guessed_step"])}
        yield from (f"the dry run: {each.text}" for each in planning.warnings if each.code not in outdated)
        if any(pause.every_steps is None for pause in planning.pauses):
            yield "a pause of unknown period is not counted; set evaluation.every_steps"
    is_known = folder.checkpoint_bytes or (planning and planning.model)
    is_typed = job.source_of("model.parameters").kind == "typed"
    if not (is_known or is_typed) and folder.config.ranks_per_replica > 1:
        yield f"{folder.path} does not show that the model is sharded, as assumed; set model.parameters"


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
        "runtime.microbatches": max(1, config.samples_per_step // config.microbatch),
        "runtime.wire_dtype": config.ftar.wire_dtype,
        "runtime.slots": config.ftar.slots,
        "runtime.timeouts": {name: round(seconds / factor, 6) for name, seconds in timeouts.items()},
    }
    if replicas == config.replicas:
        values["layout.min_replicas"] = config.min_replicas
    return {key: Figure(value, _source(folder)) for key, value in values.items()}


def _in_steps(folder: Folder, step_s: float) -> Figures:
    """Return the figures that depend on the time of a step: the checkpoints' interval, and the job's days."""
    config, planning = folder.config, folder.planning
    if planning is None:
        every = config.checkpoint_every or math.ceil(60 * config.minutes_between_saves / step_s)
        return {"runtime.checkpoint_every": Figure(every, _source(folder))}
    # A dry run has a few steps, so its save_every is chosen to test a save.
    ignored = f", not the dry run's {config.checkpoint_every:,} steps" if config.checkpoint_every else ""
    usual = Source("default", f"a Trainer's {SAVE_MINUTES:g} minutes{ignored}")
    figures = {"runtime.checkpoint_every": Figure(math.ceil(60 * SAVE_MINUTES / step_s), usual)}
    steps = planning.steps or 0
    if steps >= LEAST_STEPS and (days := float(f"{steps * step_s / 86_400:.4g}")) <= MOST_DAYS:
        figures["plan.days"] = Figure(days, Source("predicted", f"the script's {steps:,} steps"))
    return figures


def _gradient_values(folder: Folder) -> float:
    """Return for how many parameters the fullest rank has gradients."""
    planning = folder.planning
    return max(
        1, (planning.gradient_bytes if planning else sum(folder.config.ftar.buckets)) / GRADIENT_VALUE_BYTES
    )


def _model_size(folder: Folder) -> Figures:
    """Return the parameters, and the bytes of state for each. Only a dry run since 0.12 has counted them."""
    planning, ranks, values = folder.planning, folder.config.ranks_per_replica, _gradient_values(folder)
    source = Source("predicted", f"the gradients in {folder.path}, if they are sharded evenly")
    if planning is not None and planning.model is not None:
        parameters, state_bytes = planning.model.parameters, planning.model.state_bytes
        source = _source(folder)
    elif planning is not None:
        parameters, state_bytes = round(values * ranks), planning.state_bytes * ranks
    elif state_bytes := folder.checkpoint_bytes:
        # With too many parts, the checkpoint would not even hold a weight and one moment for each parameter.
        most = state_bytes / values / OPTIMIZER_BYTES["sgd"]
        parameters = round(
            values * max(n for n in range(1, ranks + 1) if ranks % n == 0 and n <= max(1, most))
        )
        source = Source("predicted", f"the gradients and a checkpoint in {folder.path}")
    else:
        return {"model.parameters": Figure(values * ranks, source)}
    return {
        "model.parameters": Figure(float(parameters), source),
        "model.state_bytes": Figure(state_bytes / parameters, source),
    }


def _sharding(folder: Folder, job: PlannedJob) -> Sharding:
    planning, ranks = folder.planning, folder.config.ranks_per_replica
    if planning is not None and planning.model is not None:
        state_parts = planning.model.state_bytes / max(1, planning.state_bytes)
        return Sharding(ranks, state_parts, planning.model.parameters / _gradient_values(folder))
    parts = min(ranks, max(1, job.model.parameters / _gradient_values(folder)))
    return Sharding(ranks, parts, parts)


def _script(planning: Planning, source: Source) -> Figures:
    """Return what a dry run has seen of the script's data and pauses. Several pauses count as one."""
    values: dict[str, Any] = {"data.sharded": planning.sharded_data}
    if planning.stream is not None:
        values["data.seek_seconds"] = planning.stream.seconds_per_step
        values["data.epoch_steps"] = planning.stream.epoch_steps
    figures = {key: Figure(value, source) for key, value in values.items()}
    if pauses := [(pause.every_steps, pause.seconds) for pause in planning.pauses if pause.every_steps]:
        rarest = max(every for every, _ in pauses)
        seconds = sum(seconds * rarest / every for every, seconds in pauses)
        figures["evaluation.every_steps"] = Figure(rarest, source)
        figures["evaluation.duration_seconds"] = Figure(seconds, Source("predicted", source.note))
    return figures


def _of_dry_run(folder: Folder, planning: Planning, ranks: int) -> Figures:
    """Return job-file values from a mock-GPU run. Activation memory is taken to be the peak memory minus the
    state and the gradients. That is too much if the reduced gradients have set the peak."""
    dry_run_ranks = folder.config.ranks_per_replica
    other_size = "" if ranks == dry_run_ranks else f", with replicas of {dry_run_ranks:,} GPUs"
    predicted = Source("predicted", f"mock GPUs in {folder.path}{other_size}")
    activations = max(0, planning.peak_bytes - planning.state_bytes - planning.gradient_bytes)
    figures = _model_size(folder) | _script(planning, _source(folder))
    figures |= {
        "model.activations_gib": Figure(activations / GIB, predicted),
        "cluster.hbm_gib": Figure(round(planning.memory_bytes / GIB, 2), Source("typed", "--mock-gpu")),
        "cluster.gpus_per_host": Figure(planning.gpus_per_host, Source("typed", "--mock-gpu")),
    }
    if planning.buckets:  # The configuration has those of the placeholder ranks.
        figures["model.buckets"] = Figure(planning.buckets, _source(folder))
    if planning.host_memory_bytes:
        given, usual = Source("typed", "--host-memory-gib"), Source("default", "usual for such GPUs")
        source = given if planning.host_memory_is_given else usual
        figures["cluster.host_memory_gib"] = Figure(planning.host_memory_bytes / GIB, source)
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
