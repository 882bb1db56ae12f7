"""``fthsdp faults``: fault kinds, fault points, and schedules drawn from a failure model."""

import inspect
import json
from pathlib import Path
from typing import Any

import click
import msgspec

from faultinject import KINDS, POINTS, JobShape, Patterns, Schedule, ScheduleError, draw, dump, dumps
from faultinject.fuzz import formats
from faultinject.shape import BUILDINGS
from ftruntime.system.command_line import UserError, as_user_errors
from ftruntime.system.files import read_bounded
from ftruntime.system.formats import checked_json

from ..cli import to_write

NEVER_RUN = "no campaign is recorded in {}: how often each point is reached is not known"
OUT_HELP = "File to write.  [default: standard output]"


@click.group()
def faults() -> None:
    """List the faults that can be injected and their fault points, or generate a random schedule.

    \b
    Examples:
      fthsdp faults list                       the fault points, and how often the last campaign reached each
      fthsdp faults kinds                      every kind of fault, in a line
      fthsdp faults draw --hours 24 > day.json a day of failures of a job
      fthsdp faults schema                     the JSON Schema of schedules
    """


@faults.command("list")
@click.option(
    "--campaign",
    type=click.Path(path_type=Path),
    default=Path("fuzz"),
    show_default=True,
    help="Folder that fthsdp fuzz has written to.",
)
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
def list_points(campaign: Path, as_json: bool) -> None:
    """The fault points: name, where, what happens there, and how often the last campaign reached it.

    A fault of a schedule may name one as its onset: {"kind": "crash", "point": "vote.yes", "rank": [3, 17]}.

    \b
    Examples:
      fthsdp faults list
      fthsdp faults list --campaign fuzz-7 --json
    """
    reached = _reached(campaign)
    if as_json:
        times = [None if reached is None else reached.get(name, 0) for name in POINTS]
        rows = [{**p._asdict(), "reached": n} for p, n in zip(POINTS.values(), times, strict=True)]
        click.echo(json.dumps({"campaign": str(campaign), "known": reached is not None, "points": rows}))
        return
    for name, point in POINTS.items():
        count = "" if reached is None else f"{reached.get(name, 0):>12,}"
        click.echo(f"{name:<20}{point.where:<8}{count}  {point.what}")
    if reached is None:
        click.echo(NEVER_RUN.format(campaign), err=True)


@faults.command("kinds")
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
def list_kinds(as_json: bool) -> None:
    """Every kind of fault, and what it does."""
    said = {name: " ".join(inspect.getdoc(kind).split()) for name, kind in KINDS.items()}  # type: ignore[union-attr]
    if as_json:
        click.echo(json.dumps({"kinds": said}))
    else:
        for name, text in said.items():
            first_sentence = text.split(". ")[0].rstrip(".").replace("``", "")
            click.echo(f"{name:<24}{first_sentence}")


@faults.command("schema")
def print_schema() -> None:
    """The JSON Schema of schedules, for an editor that completes and checks them while one writes.

    \b
    Example:
      fthsdp faults schema > schedule.schema.json
    """
    click.echo(msgspec.json.format(msgspec.json.encode(msgspec.json.schema(Schedule)), indent=1).decode())


def _reached(campaign: Path) -> dict[str, int] | None:
    """Return how often the fuzzing run in the folder ``campaign`` reached each fault injection point, or None
    if it has no such report. Raises UserError."""
    path = campaign / "report.json"
    try:
        found: Any = json.loads(checked_json(read_bounded(path), formats.REPORT, path, UserError))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise UserError(f"{path} cannot be read ({error}); name another --campaign") from None
    points = found.get("points") if isinstance(found, dict) else None
    return points if isinstance(points, dict) else None


@faults.command("draw")
@click.option("--replicas", type=int, default=12, show_default=True, help="Replicas of the job.")
@click.option("--ranks-per-replica", type=int, default=64, show_default=True, help="Ranks per replica.")
@click.option("--buildings", type=int, default=BUILDINGS, show_default=True, help="Buildings of the job.")
@click.option("--hours", type=float, default=24.0, show_default=True, help="Length of the schedule.")
@click.option("--seed", type=int, default=0, show_default=True, help="Random seed.")
@click.option("--mtbf-minutes", type=float, help="The job's MTBF.  [default: published, scaled]")
@click.option("--weibull-shape", type=float, help="Below 1, failures come in bursts.  [default: 1]")
@click.option("--per-component", is_flag=True, help="Each GPU, host, link and process fails by itself.")
@click.option("--bursts", type=float, default=0.0, help="Share of failures that hit a rack or building.")
@click.option("--offenders", type=int, default=0, help="Hosts that fail again and again.")
@click.option(
    "--offender-share", type=float, default=0.5, show_default=True, help="The offenders' share of failures."
)
@click.option("--out", type=click.Path(path_type=Path), callback=to_write, help=OUT_HELP)
def draw_schedule(hours: float, seed: int, mtbf_minutes: float | None, out: Path | None, **more: Any) -> None:
    """Generate a random schedule of faults: the published causes, at exponential or Weibull times.

    Give the file to "fthsdp emulate --faults", with the same shape of job. With --per-component,
    --weibull-shape is that of every unit; without it each component has its own.

    \b
    Examples:
      fthsdp faults draw --hours 24 --mtbf-minutes 5 --out day.json
      fthsdp faults draw --mtbf-minutes 30 --weibull-shape 0.6 --bursts 0.05 --offenders 3 --out rough.json
      fthsdp faults draw --ranks-per-replica 8192 --per-component --hours 6 --out large.json
    """
    with as_user_errors(ScheduleError):
        shape = JobShape(**{name: more.pop(name) for name in ("replicas", "ranks_per_replica", "buildings")})
        mtbf = None if mtbf_minutes is None else 60.0 * mtbf_minutes
        how = Patterns(**more)
        drawn = draw(shape, horizon_seconds=3600.0 * hours, seed=seed, mtbf_seconds=mtbf, patterns=how)
        if out is None:
            click.echo(dumps(drawn), nl=False)
        else:
            dump(drawn, out)
            click.echo(f"{len(drawn.faults):,} faults in {hours:g} hours: {out}", err=True)
