"""The explorer's options and output."""

import sys
import time
from collections.abc import Callable
from typing import Any, get_args

import click
import msgspec

from ftruntime.system.command_line import INTERRUPTED, OK, WRONG, UserError
from tests.tools.explore import Bounds, Report
from tests.tools.explore.bounds import Start
from tests.tools.explore.search import Search, report_of
from tests.tools.explore.starts import NoWay

GAVE_UP = 2
LINE_EVERY_S = 10.0
CHOICES = {
    "start": get_args(Start),
    "mode": ("tap", "zeros"),
    "sums": ("ring", "ftar"),
    "batch": ("elastic", "constant"),
    "pace": ("any", "quickest-first"),
}
OF_THE_JOB = ("replicas", "ranks", "min_replicas", "mode", "checkpoint_every", "buckets", "older", "batch")
LEAST = {"replicas": 2, "ranks": 1, "min_replicas": 1, "max_states": 1, "buckets": 1}
LARGEST = 64  # replicas, ranks or buckets, which is far beyond what a search can finish
HELP = {
    "replicas": "Replicas of the job.",
    "ranks": "Ranks of each replica.",
    "min_replicas": "The fewest replicas that may train.",
    "start": "The state to explore from; see the list above.",
    "mode": "How a replica catches up.",
    "rounds": "Rounds that may open after the first one.",
    "crashes": "Processes that die, at any moment.",
    "restarts": "Dead replicas that are started again.",
    "lost_answers": "Requests carried out whose answer is lost.",
    "timers": "Timers that fire too early.",
    "closes": "Rounds that are closed too early, beside --timers, or with --buckets 2 withdrawn.",
    "lapses": "Leases of living members that end.",
    "partitions": "Partitions between two replicas, each of any duration.",
    "zombies": "Replicas that are started again while the old process runs on.",
    "losses": "Times that the store comes back empty.",
    "older": "With --losses: the store may instead lose up to this many of its newest heads.",
    "checkpoint_every": "Steps between checkpoints; 0: none.",
    "blind": "Replicas that can read no checkpoint; use it with --start restoring.",
    "buckets": "Buckets of the gradient. With 2, a replica may hold half of a round's sums.",
    "batch": "constant: the others train the samples of a missing replica.",
    "served_rounds": "Rounds for which applied gradients are kept for a recovering replica.",
    "stops": "Times that a rank trains no more, so its replica may have to save, even without the store.",
    "shrinks": "Times that the last replica loses a GPU, returns without it, and grows again.",
    "pace": "quickest-first: messages arrive before devices finish, so that many rounds can be explored.",
    "turns": "1: leaders compare update settings and commit in turn. 0: any leader commits at once.",
    "sums": "ftar: the all-reduce runs beside the protocol. With --mode zeros, that is what GPUs run.",
    "max_states": "Give up after this many states; they count anew for the job without a launcher.",
    "liveness_every": "Check that a commit can follow in one of so many states; 0: only in idle states.",
}


def _bounds_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a click command with one option for each field of ``Bounds``."""
    standard = Bounds()
    for name in reversed(Bounds.__struct_fields__):
        value = getattr(standard, name)
        kind: Any = click.Choice(CHOICES[name]) if name in CHOICES else int
        flag = "--" + name.replace("_", "-")
        option = click.option(flag, type=kind, default=value, show_default=True, help=HELP.get(name))
        function = option(function)
    return function


@click.command("explore")
@_bounds_options
@click.option(
    "--walks", type=int, default=0, show_default=True, help="Take so many long random orders, not every one."
)
@click.option("--seed", type=int, default=0, show_default=True, help="Seed of the --walks.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
@click.option("-q", "--quiet", is_flag=True, help="No progress.")
def explore(walks: int, seed: int, as_json: bool, quiet: bool, **bounds: Any) -> None:
    """Model-check the real protocol: try every order of a small job's events, within bounds.

    Each state is visited once. In each the invariants are checked, and from those in which only time can
    pass a commit by all must follow. With --walks some long random orders are taken instead of all, which
    reaches deep into jobs that have too many. The job is searched under a launcher, and then without one;
    walks take turns.

    Exit status: 0 no violation, and all was seen (or all walks taken); 1 a violation, with the moves that
    lead there; 2 bad input, or given up at --max-states; 130 interrupted with Ctrl-C (what was seen until
    then is reported).

    \b
    Values of --start:
      training   all replicas have begun the same round
      returning  replica 1 died, has restarted, and is about to catch up
      lagging    it is back, and its data stream is far behind the others
      cut        replica 0 has not yet seen that its step was rolled back
      abandoned  replica 1 lost its lease and its source replica while catching up
      restoring  all replicas died after a checkpoint, and have restarted
      succeeded  replica 1 was replaced; a chunk of its old process is in flight
      ending     all replicas have begun the job's last step, and are to save it
      unsaved    the same, in a job that does not save its last step

    \b
    Examples:
      python -m tests.tools.explore --crashes 1 --lost-answers 0 --timers 0 --rounds 0
      python -m tests.tools.explore --replicas 3 --timers 0 --max-states 100000
      python -m tests.tools.explore --start returning --sums ftar --mode zeros --lost-answers 0 --json
      python -m tests.tools.explore --replicas 3 --zombies 1 --partitions 1 --rounds 4 --walks 500
    """
    _check({**bounds, "walks": walks, "seed": seed})
    search = _search(Bounds(**bounds))
    on_progress = None if quiet else _ProgressLine(bool(walks))
    interrupted = False
    try:
        complete = search.walk(walks, seed, on_progress) if walks else search.run(on_progress)
    except KeyboardInterrupt:
        complete, interrupted = False, True
    report = report_of(search, complete)
    if not quiet and sys.stderr.isatty():
        click.echo(err=True)
    click.echo(msgspec.json.encode(report).decode() if as_json else report.text())
    if interrupted:
        click.echo(f"interrupted after {report.states:,} states", err=True)
    sys.exit(INTERRUPTED if interrupted else _status(report))


def _search(bounds: Bounds) -> Search:
    """Create the search for ``bounds``. Raises UserError if the job cannot reach their start state."""
    try:
        return Search(bounds)
    except NoWay:
        standard = Bounds()
        changed = [name for name in OF_THE_JOB if getattr(bounds, name) != getattr(standard, name)]
        given = ", ".join(f"--{name.replace('_', '-')} {getattr(bounds, name)}" for name in changed)
        why = f"--start {bounds.start} does not fit: this job never comes there"
        raise UserError(f"{why}; leave out {given}, or take another --start") from None


def _status(report: Report) -> int:
    return WRONG if report.violation is not None else OK if report.complete else GAVE_UP


def _check(bounds: dict[str, Any]) -> None:
    for name, value in bounds.items():
        least = LEAST.get(name, 0)
        if isinstance(value, int) and value < least:
            raise UserError(f"--{name.replace('_', '-')} {value} does not fit; write {least} or more")
        if name in ("replicas", "ranks", "buckets") and value > LARGEST:
            raise UserError(f"--{name} {value} cannot be explored; write at most {LARGEST}")
    if bounds["min_replicas"] > bounds["replicas"]:
        raise UserError(
            f"--min-replicas {bounds['min_replicas']} does not fit; write 1 to {bounds['replicas']}"
        )


class _ProgressLine:
    """Rewrites one line on a terminal. A file or a pipe gets a whole line now and then."""

    def __init__(self, walks: bool) -> None:
        self._walks = walks
        self._is_terminal = sys.stderr.isatty()
        self._due = time.monotonic() + LINE_EVERY_S

    def __call__(self, moves: int, states: int, count: int) -> None:
        if self._walks:
            line = f"{count:,} walks: {states:,} states, at most {moves} moves"
        else:
            line = f"depth {moves}: {states:,} states, {count:,} in this layer"
        if self._is_terminal:
            click.echo(f"\r{line}", nl=False, err=True)
        elif time.monotonic() >= self._due:
            self._due = time.monotonic() + LINE_EVERY_S
            click.echo(line, err=True)
