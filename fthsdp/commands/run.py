"""``fthsdp run``: a CUDA training program on mock GPUs."""

from __future__ import annotations

import contextlib
import math
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec

from emulator.gpu.models import COMPUTE_BYTES, GIB, MIB, MODELS, parse_gpus
from emulator.rehearsal import step_time, summary
from emulator.rehearsal.faults import GPU_KINDS, check_faults, draw_faults, victims
from emulator.rehearsal.full_scale import write_emulation
from emulator.rehearsal.planning import write_planning
from emulator.rehearsal.program import check_command, is_python
from emulator.rehearsal.report import Report, take_reports
from emulator.rehearsal.settings import MAX_PROCESSES, Rehearsal
from emulator.timing.calibration import calibrated
from emulator.timing.costs import costs_of
from faultinject import AnyFault, JobShape, Schedule, ScheduleError, dump, kind_of, load
from ftruntime.native import BuildError
from ftruntime.protocol.errors import ConfigError

from ..cli import OK, WRONG, UserError, one_line
from .check import check_run

PATH, COUNT = click.Path(path_type=Path), click.IntRange(1)
AMOUNT = click.FloatRange(0, 1e6, min_open=True)


@click.command("run", context_settings={"allow_interspersed_args": False})
@click.option("--mock-gpu", required=True, metavar="MODEL[:N]", help=f"GPUs of a host: {', '.join(MODELS)}.")
@click.option("--ranks", type=COUNT, help="World size; of each replica with --replicas.  [default: N]")
@click.option("--replicas", type=COUNT, help="Launch a fault-tolerant job, and check it at the end.")
@click.option("--fold", is_flag=True, help="Run the program only at the ranks that need it.")
@click.option(
    "--unfold", type=click.IntRange(0), multiple=True, metavar="RANK", help="With --fold, run this rank too."
)
@click.option("--faults", type=PATH, metavar="FILE", help="A schedule of faults.")
@click.option("--random-faults", type=click.IntRange(1, 10_000), help="Draw N faults, three steps apart.")
@click.option("--seed", default=0, help="The seed of --random-faults.")
@click.option(
    "--on-gpu-loss", type=click.Choice(["restart", "shrink"]), default="restart",
    help="Only restart can be rehearsed; fthsdp launch and fthsdp emulate can shrink.",
)  # fmt: skip
@click.option("--order-seed", type=int, help="Delay GPU work, and interleave streams as this seed decides.")
@click.option("--memory-gib", type=AMOUNT, help="The memory of each GPU, in place of its usual size.")
@click.option(
    "--compute-mib", type=AMOUNT, default=COMPUTE_BYTES / MIB, show_default=True,
    help="Larger tensors have no values, and operations on them are skipped.",
)  # fmt: skip
@click.option("--slowdown", type=AMOUNT, help="Factor for the job's timeouts.  [default: processes / cores]")
@click.option(
    "--folder", type=PATH, help="A new folder for the results.  [default with --replicas: in runs/]"
)
@click.option("--ignore-race", multiple=True, metavar="TEXT", help="Ignore races whose report has this text.")
@click.option("--eager", is_flag=True, help="Ignore torch.compile: faster, but with eager mode's memory.")
@click.option("--json", "json_file", type=PATH, metavar="FILE", help="Write the summary there too, as JSON.")
@click.option("--steps", type=COUNT, help="End the program after so many steps of an optimizer.")
@click.option("--trace", type=PATH, metavar="FILE", help="Write the predicted step there, for Perfetto.")
@click.option("--tokens", type=COUNT, help="Tokens in a step of all ranks, if ranks share their batches.")
@click.option(
    "--network-gbps", type=AMOUNT, help="Each GPU's bandwidth to other hosts.  [default: 400; A100: 200]"
)
@click.option(
    "--calibrate", type=PATH, metavar="FILE", help="A profiler trace from a real GPU of this model."
)
@click.argument("command", nargs=-1, metavar="-- SCRIPT | -m MODULE | COMMAND [ARGUMENTS]")
def run(**options: Any) -> int:
    """Run an unchanged CUDA training program without a GPU, and report its mistakes, memory and step time.

    The program writes its own files as usual, with placeholders: keep it away from real checkpoints.

    Exit status: 0 nothing was found; 1 the program failed, or something was found; 2 bad input.

    \b
    Examples:
      fthsdp run --mock-gpu h100 -- train.py
      fthsdp run --mock-gpu h100:8 -- torchrun --nproc-per-node 8 train.py
      fthsdp run --mock-gpu h100:8 --ranks 1024 --fold -- train.py
      fthsdp run --mock-gpu h100:2 --replicas 2 --random-faults 2 -- examples/train_lm.py --steps 30
    """
    keep = bool(options["replicas"] or options["folder"])
    try:
        with _rehearsal(options, keep) as rehearsal:
            return _carry_out(rehearsal, _timing(options, rehearsal), options["json_file"], keep)
    except (ConfigError, ScheduleError, BuildError, OSError) as error:
        raise UserError(str(error)) from None


@contextlib.contextmanager
def _rehearsal(o: dict[str, Any], keep: bool) -> Iterator[Rehearsal]:
    check_command(o["command"])
    if o["on_gpu_loss"] == "shrink":  # it reshards the real state, which placeholders and folded ranks lack
        raise ConfigError(
            "--on-gpu-loss shrink does not run on mock GPUs: give it to fthsdp launch with a small model on "
            "CPUs, or to fthsdp emulate (docs/shrink.md)"
        )
    _, on_host = parse_gpus(o["mock_gpu"])
    if not is_python(o["command"]):
        if o["replicas"] or o["fold"] or (o["ranks"] or 1) > 1:
            raise ConfigError(
                f"{o['command'][0]} starts its own processes: for --ranks, --replicas or --fold, leave "
                f"{o['command'][0]} out and name the Python script"
            )
        on_host = 1
    for option, file in (("--json", o["json_file"]), ("--trace", o["trace"])):
        if file and (file.is_dir() or not file.absolute().parent.is_dir()):
            raise ConfigError(f"{option} {file} cannot be written: name a file in a folder that exists")
    for name in ("faults", "random_faults", "slowdown"):
        if o[name] and not o["replicas"]:
            raise ConfigError(f"--{name.replace('_', '-')} is for a fault-tolerant job: give --replicas too")
    if o["steps"] and o["replicas"]:
        raise ConfigError(
            "--steps would end the replicas like a crash: let the Trainer's program stop itself"
        )
    for name in ("memory_gib", "compute_mib", "slowdown", "network_gbps"):
        if math.isnan(o[name] or 0):
            raise ConfigError(f"--{name.replace('_', '-')} is nan: give a number")
    shape = JobShape(replicas=o["replicas"] or 1, ranks_per_replica=o["ranks"] or on_host)
    faults = load(o["faults"], shape).faults if o["faults"] else ()
    faults += draw_faults(o["random_faults"] or 0, o["seed"], shape)
    check_faults(faults)
    real_ranks = _real_ranks(shape, faults, o["fold"], o["unfold"])
    with _folder(o["folder"], keep) as folder:
        if faults:
            dump(Schedule(job=shape, faults=faults), folder / "schedule.json")
        yield Rehearsal(
            o["command"], o["mock_gpu"], o["memory_gib"] and int(o["memory_gib"] * GIB),
            int(o["compute_mib"] * MIB), o["order_seed"], o["replicas"] or 0, shape.ranks_per_replica,
            real_ranks, faults, folder, o["slowdown"], eager=o["eager"], ignored_races=o["ignore_race"],
            steps=o["steps"],
        )  # fmt: skip


def _timing(o: dict[str, Any], rehearsal: Rehearsal) -> step_time.Timing:
    model, on_host = parse_gpus(rehearsal.gpus)
    costs = costs_of(rehearsal.gpus.lower().partition(":")[0])
    if o["network_gbps"]:
        costs = msgspec.structs.replace(costs, network_gbps=o["network_gbps"])
    if o["calibrate"]:
        costs = calibrated(costs, o["calibrate"], model, on_host)
    gpus = rehearsal.ranks if is_python(rehearsal.command) else on_host
    return step_time.Timing(costs, model.peak_flops, o["tokens"] and o["tokens"] / gpus, o["trace"])


def _real_ranks(
    shape: JobShape, faults: tuple[AnyFault, ...], fold: bool, unfold: tuple[int, ...]
) -> tuple[int, ...]:
    if unfold and not (fold and max(unfold) < shape.ranks_per_replica):
        raise ConfigError(f"--unfold {max(unfold)} needs --fold, and --ranks above {max(unfold)}")
    of_gpus = (fault for fault in faults if kind_of(fault) in GPU_KINDS)
    hit = (position for fault in of_gpus for position in victims(fault, shape).values())
    real = sorted({0, *unfold, *hit}) if fold else range(shape.ranks_per_replica)
    if (processes := shape.replicas * len(real)) > MAX_PROCESSES:
        remedy = "let faults hit fewer positions" if fold else "give --fold"
        raise ConfigError(f"{processes:,} processes are too many, at most {MAX_PROCESSES} run: {remedy}")
    return tuple(real)


@contextlib.contextmanager
def _folder(given: Path | None, keep: bool) -> Iterator[Path]:
    if given is not None and given.exists() and any(given.iterdir()):
        raise ConfigError(f"--folder {given} is not empty: a rehearsal needs a new one")
    if keep:
        (given or Path("runs")).mkdir(parents=True, exist_ok=True)
    prefix = time.strftime("rehearsal-%m%d-%H%M-")
    folder = (given or Path(tempfile.mkdtemp(prefix=prefix, dir="runs" if keep else None))).absolute()
    try:
        yield folder
    finally:
        if not any(folder.iterdir()):
            folder.rmdir()


def _carry_out(rehearsal: Rehearsal, timing: step_time.Timing, json_file: Path | None, keep: bool) -> int:
    for file in filter(None, (json_file, timing.trace_file)):
        file.unlink(missing_ok=True)  # an earlier result must not pass for this one
    click.echo(f"loading mock GPUs ({rehearsal.gpus}); the first use compiles them", err=True)
    from emulator.rehearsal.launch import Launch  # imports torch

    status = WRONG
    launch = Launch(rehearsal)
    try:
        status = launch.run()
    finally:  # after Ctrl-C too
        rehearsal = launch.rehearsal
        reports = take_reports(rehearsal.folder)
        problems = list(summary.problems(rehearsal, reports, failed=status != OK))
        step = step_time.predict_step(rehearsal.folder, timing, keep)
        figures = [*summary.figures(rehearsal, reports), *(step_time.lines(step, timing) if reports else ())]
        for line in (*summary.parts(rehearsal, reports), *figures, *problems):
            click.echo(f"rehearsal: {one_line(line)}", err=True)
        if rehearsal.replicas and any(rehearsal.folder.iterdir()):
            write_planning(rehearsal, reports, passed=status == OK and not problems, step=step)
    if rehearsal.replicas and status == OK:
        if status := _check(rehearsal, reports):
            problems.append(f"fthsdp check {rehearsal.folder} did not pass")
        elif problems:  # otherwise the check's "all is well" would read as the verdict
            click.echo(f"rehearsal: FAILED, although the check has passed: {one_line(problems[0])}", err=True)
    status = status or (WRONG if problems else OK)
    for file in filter(None, (json_file, rehearsal.folder / summary.FILE if keep else None)):
        file.write_bytes(summary.as_json(rehearsal, reports, problems, status, step))
    return status


def _check(rehearsal: Rehearsal, reports: list[Report]) -> int:
    """Judge the journals of a fault-tolerant job, and return the exit status of ``fthsdp check``."""
    if (sizes := summary.largest_sizes(reports)) is None:
        raise ConfigError("the program ran no fthsdp Trainer: give it one, or leave --replicas out")
    click.echo(f"fthsdp check {rehearsal.folder}")
    status: int = click.get_current_context().invoke(check_run, folder=rehearsal.folder)
    replaced = dict.fromkeys(each.part for each in summary.substitutes(rehearsal, reports))
    click.echo(f"this verdict says nothing about what was substituted: {'; '.join(replaced)}")
    if rehearsal.folded:
        settings = write_emulation(rehearsal, sizes)
        click.echo(f"for stalls in virtual time: fthsdp emulate --config {settings}")
    return status
