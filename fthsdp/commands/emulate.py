"""``fthsdp emulate``: options and output."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_type_hints

import click

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.config.settings_file import make_settings
from faultinject import ScheduleError
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.command_line import INTERRUPTED, OK, WRONG, UserError, as_user_errors, one_line


class Option(NamedTuple):
    """Describes a command-line option. The field of RunSettings with its name gives default and choices."""

    name: str
    type: Any
    help: str
    default: str = ""  # what to show for a default that is not a plain value


_HINTS = get_type_hints(RunSettings)
_DEFAULTS = RunSettings()


def _choice(name: str) -> click.Choice[str]:
    return click.Choice(get_args(_HINTS[name]))


JOB = (
    Option("replicas", int, "Replicas: FSDP groups, the unit of failure."),
    Option("ranks_per_replica", int, "Ranks (GPUs) per replica."),
    Option("steps", int, "Steps to train."),
    Option("seed", int, "Random seed. The same seed gives the same run."),
    Option("faults", str, "none, table (random, with the published mix of causes), or a schedule's path."),
    Option("mtbf_minutes", float, "The job's MTBF with --faults table.", "published, scaled to its size"),
    Option("fidelity", _choice("fidelity"), "fingerprint: exact digests. tensor: small real tensors."),
    Option("catch_up", _choice("catch_up"), "How a recovering replica gets gradients."),
    Option("gradient_retention", _choice("gradient_retention"), "Where gradients wait for a retry."),
    Option("min_replicas", int, "The quorum: training pauses with fewer replicas.", "half of --replicas"),
)  # fmt: skip
DETAILS = (
    Option("buckets", int, "Gradient buckets of a rank."),
    Option("bucket_mib", int, "MiB of a bucket."),
    Option("chunk_mib", int, "MiB of a chunk of FTAR."),
    Option("slots", int, "Most chunks in flight to a neighbour."),
    Option("streams", int, "Shards of the dataset.", "8 x --replicas"),
    Option("samples_per_step", int, "Samples that a replica trains in a step."),
    Option("batch", _choice("batch"), "constant: the others train the samples of a missing replica."),
    Option("microbatch", int, "Samples of one forward pass of a replica."),
    Option("stragglers", _choice("stragglers"), "How to handle slow replicas."),
    Option("on_gpu_loss", _choice("on_gpu_loss"), "Without a spare host: wait, or train with fewer GPUs."),
    Option("shrink_by", _choice("shrink_by"), "Leave out the broken GPU's whole domain, or the GPU alone."),
    Option("domain_gpus", int, "GPUs of a tensor-parallel group."),
    Option("extra_power", float, "Share of power that a broken GPU's neighbours may draw on top."),
    Option("spare_hosts", int, "Hosts that replace those with broken GPUs.", "none"),
    Option("repair_hours", float, "Repair time of a GPU with --faults table.", "24 with spares or shrink"),
    Option("grow_gain", float, "Share of a replica that growing must gain.", "what pays for the restart"),
    Option("duplicate_every", int, "Steps between two that each rank computes twice.", "none"),
    Option("recompute_every", int, "Steps between comparisons of a microbatch's gradients.", "none"),
    Option("checkpoint_every", int, "Steps between checkpoints.", "none"),
    Option("divisor", _choice("divisor"), "The count by which gradients are averaged."),
    Option("lr_scaling", _choice("lr_scaling"), "How the learning rate scales while replicas are down."),
    Option("step_seconds", float, "Virtual seconds of forward and backward."),
    Option("jitter", float, "Share by which a replica's step varies."),
    Option("fan_out", int, "Children of a rank in the tree of its replica."),
    Option("agreed_end", bool, "Have replicas agree on the end: each hands its state on, and ends."),
    Option("fold", bool, "Simulate only representative ranks (fingerprint only)."),
    Option("workers", int, "Processes that run the job together; the trace is the same."),
    Option("port", int, "Where workers meet on this machine.", "one that is free"),
    Option("worker_timeout", float, "Seconds that workers wait for each other at most."),
    Option("hbm_gib", float, "GiB of memory of a mock GPU."),
    Option("buildings", int, "Buildings of the cluster. A replica is within one building."),
    Option(
        "uplink_gbps", float, "Gbit/s of the link that a building's GPUs share to the others.", "no limit"
    ),
    Option("max_virtual_hours", float, "Stop after so many virtual hours.", "far beyond what --steps need"),
    Option("corpus", str, "Text file to train on; may be given again.", "documents made by faker"),
    Option("locales", str, "A locale of faker's documents; may be given again.", "several"),
)
CONFIG_HELP = """TOML or JSON file with any setting of the job, timeouts.* too. Options given here win."""
RUN_DIR_HELP = """Folder for the results; an earlier run in it is replaced.
[default: a new one in ./runs]"""
SERVE_HELP = "Show the run live on a web page. Other machines need its token."
MANY = ("corpus", "locales")
_FLAGS = {"locales": ("--locale",), "ranks_per_replica": ("--ranks-per-replica", "--ranks")}


def _options[F: Callable[..., Any]](function: F) -> F:
    for name, kind, text, default in reversed(JOB + DETAILS):
        how: dict[str, Any] = {"is_flag": True, "default": None, "help": text}
        if kind is not bool:
            shown = f"{text}  [default: {default or getattr(_DEFAULTS, name)}]"
            how = {"type": kind, "multiple": name in MANY, "help": shown}
        function = click.option(*_FLAGS.get(name, [f"--{name.replace('_', '-')}"]), name, **how)(function)
    return function


@click.command()
@_options
@click.option("--config", type=click.Path(path_type=Path), help=CONFIG_HELP)
@click.option("--run-dir", type=click.Path(path_type=Path), help=RUN_DIR_HELP)
@click.option("--serve", metavar="[HOST:]PORT", help=SERVE_HELP)
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
@click.option("-q", "--quiet", is_flag=True, help="No progress.")
def emulate(
    config: Path | None, run_dir: Path | None, serve: str | None, as_json: bool, quiet: bool, **options: Any
) -> int:
    """Simulate the protocol in virtual time on a placeholder model, and check the guarantees.

    It runs no script of yours. To test a script, use fthsdp run; to forecast goodput, fthsdp validate.

    In the run directory: summary.json, events.log, schedule.json (every fault that happened: give it to
    --faults, or the directory to "fthsdp replay"), and trace.perfetto.json, for ui.perfetto.dev.

    Exit status: 0 every invariant held; 1 one was violated, or never checked though the run should have
    exercised it, or no step was committed; 2 bad input; 130 interrupted with Ctrl-C (partial results are
    written).

    \b
    Examples:
      fthsdp emulate
      fthsdp emulate --faults table --steps 2000 --mtbf-minutes 5
      fthsdp emulate --faults my-schedule.json --gradient-retention none
      fthsdp emulate --replicas 12 --ranks 8192 --steps 3 --json
      fthsdp emulate --replicas 12 --ranks-per-replica 8192 --steps 3 --workers 2
      fthsdp emulate --replicas 12 --ranks-per-replica 8192 --steps 4320 --faults table --fold
      fthsdp emulate --config job.toml --run-dir runs/mine
      fthsdp emulate --steps 2000 --faults table --serve 8080

    \b
    job.toml could be:
      replicas = 24
      faults = "table"
      [timeouts]
      round = 40
      lease = 60
    """
    options["corpus"] = tuple(str(Path(path).absolute()) for path in options["corpus"])  # for a replay
    given = {name: value for name, value in options.items() if value not in (None, ())}
    with as_user_errors(ConfigError, ScheduleError):
        settings = make_settings(given, config)
        if "mtbf_minutes" in given and settings.faults != "table":
            raise ConfigError(f"--mtbf-minutes {settings.mtbf_minutes:g} does nothing without --faults table")
        return run_and_report(settings, run_dir, as_json, quiet, serve)


def run_and_report(
    settings: RunSettings,
    run_dir: Path | None,
    as_json: bool,
    quiet: bool,
    serve: str | None = None,
    meeting: Any = None,
) -> int:
    """Run an emulation, print its result, and return the exit status. Raises ConfigError, ScheduleError."""
    from emulator.virtual.results.open_files import too_few
    from emulator.virtual.results.run_folder import RunDir
    from emulator.virtual.runs.progress import Progress
    from emulator.virtual.runs.run import run

    faults = settings.load_faults()  # before the folder is emptied: the file may be in it
    folder = RunDir.create(run_dir, settings)
    try:
        with ExitStack() as stack:
            display = Progress(settings.steps, quiet)
            if serve is not None:
                from emulator.virtual.runs.live import Followed
                from ftruntime.observe.serve import LivePage

                page = stack.enter_context(LivePage(serve))
                click.echo(f"follow it on {page.url}", err=True)
                display = Followed(settings, quiet, page)
            outcome = run(settings, faults, folder, stack.enter_context(display), meeting)
    except OSError as error:
        raise UserError(
            too_few(error)
            or f"cannot write to {folder.path}: {error.strerror or error}; choose another --run-dir"
        ) from None
    _report(outcome, settings, folder.path, as_json)
    return INTERRUPTED if outcome.interrupted else WRONG if outcome.failures or outcome.error else OK


def _report(outcome: Any, settings: RunSettings, path: Path, as_json: bool) -> None:
    """Print the result to standard output and problems to standard error."""
    from faultinject.verdict_tables import untested

    found = outcome.summary
    if as_json:
        click.echo(json.dumps({**found, "run_dir": str(path)}))
    else:
        from rich.console import Console

        from emulator.virtual.results.summary import show

        sys.stderr.flush()
        click.echo(f"{_verdict(outcome, settings)}\n")
        show(found, outcome.expected, Console(file=sys.stdout, highlight=False))
        click.echo(f"run directory: {path}")
    for line in _complaints(outcome, settings, path):
        click.echo(line, err=True)
    if not as_json:
        subjects = untested(found["invariants"], outcome.expected, found.get("guarantees")).values()
        click.echo(f"Not tested: {'; '.join(['your script, GPUs and a real network', *subjects])}")


def _verdict(outcome: Any, settings: RunSettings) -> str:
    found = outcome.summary
    if outcome.error:
        return "FAILED: the emulator itself has crashed"
    if outcome.failures:
        return f"FAILED: {one_line(outcome.failures[0])}"
    if outcome.interrupted:
        return "INTERRUPTED: no guarantee was violated so far"
    early = f", but the job stopped at step {found['step_reached']:,} of {settings.steps:,}"
    return f"PASSED: no guarantee was violated{'' if found['complete'] else early}"


def _complaints(outcome: Any, settings: RunSettings, path: Path) -> Iterator[str]:
    if outcome.interrupted:
        yield f"interrupted at step {outcome.summary['step_reached']}: partial results are in {path}"
    elif outcome.error:
        yield f"the emulation failed: {one_line(outcome.error)} (traceback: {path / 'error.txt'})"
    else:
        yield from _hints(outcome.summary, settings)
    for line in outcome.failures:
        yield line
        yield from (f"  {event}" for event in outcome.offending.get(line.split(":")[0], []))


def _hints(found: dict[str, Any], settings: RunSettings) -> Iterator[str]:
    """Yield warnings about a run that is valid but may not be what the user intended."""
    virtual = found["virtual_seconds"]
    if not found["complete"]:
        at = f"step {found['step_reached']} of {settings.steps}"
        line = f"stopped at {at} after {virtual:,.0f} virtual seconds"
        if found["given_up"]:
            line += f"; the job cannot go on: {found['given_up']}"
        if virtual >= 0.999 * settings.stop_seconds:
            line += f"; raise --max-virtual-hours (now {settings.stop_seconds / 3600:g})"
        yield line
    if settings.faults == "table" and not found["faults_injected"]:
        minutes = settings.mtbf_seconds() / 60
        mtbf = f"{minutes / 1440:,.0f} days" if minutes >= 3 * 1440 else f"{minutes:,.0f} minutes"
        yield f"no fault occurred: the MTBF is {mtbf}; lower --mtbf-minutes"
