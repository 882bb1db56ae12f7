"""``python -m tests.tools.mutants``: options and output."""

import json
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import click

from emulator.virtual.pool import PoolError, process_pool
from fthsdp.cli import to_write
from ftruntime.compiled import VARIABLE
from ftruntime.system.command_line import INTERRUPTED, OK, WRONG, UserError

from .child import Hunted, confront, hunt, labels_of
from .killing_cases import FILE, killing_cases, write_killing_cases
from .page import beside, page, survivors
from .table import Mutant, StaleMutant, bent_sources, mutants

SCHEDULES = 500
STATES = 3_000  # of each job: most violations that an exploration finds come within a few thousand


class Search(NamedTuple):
    """Holds the options of the search for a case that catches a mutant: its seed, limits and processes."""

    seed: int
    schedules: int
    states: int
    counting: float
    jobs: int


@click.command("mutants")
@click.option(
    "--schedules",
    type=int,
    help=f"Begin with so many random cases.  [default: the killing case, then {SCHEDULES}]",
)
@click.option(
    "--states", type=int, default=STATES, show_default=True, help="States to explore in a job; 0 for none."
)
@click.option(
    "--count",
    "counting",
    type=float,
    default=0.0,
    metavar="SECONDS",
    help="Go on for so long with each, and count how many of the schedules fail.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="Seed of the random cases.")
@click.option("--jobs", type=int, default=1, show_default=True, help="Processes, each with one mutant.")
@click.option(
    "--only", multiple=True, metavar="NAME", help="This mutant; may be given again.  [default: all]"
)
@click.option(
    "--markdown",
    type=click.Path(path_type=Path),
    callback=to_write,
    help="Write the table as this page, too.",
)
@click.option("--keep", is_flag=True, help="Store what catches a mutant as its killing case.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object on standard output, and nothing else.")
@click.option("-q", "--quiet", is_flag=True, help="No progress.")
def hunt_all(
    schedules: int | None,
    states: int,
    counting: float,
    seed: int,
    jobs: int,
    only: tuple[str, ...],
    markdown: Path | None,
    keep: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Mutation-test the searches: remove each safeguard of the protocol, and see whether they find the bug.

    Each mutant first meets its killing case: the stored case that has caught it before. If it passes that, or
    if
    --schedules is given, it is run against the first cases of a campaign. Then small jobs are explored with
    it, in every order of events, and the regression schedules are replayed. One that passes all this
    survives, unless its rule is guarded more than once and a mutant without any of the guards is caught.

    Exit status: 0 all were caught, alone or in that way; 1 one survived; 2 bad input; 130 interrupted with
    Ctrl-C.

    \b
    Examples:
      python -m tests.tools.mutants --jobs 2
      python -m tests.tools.mutants --only yes-without-acknowledgement --schedules 5000 --keep
      python -m tests.tools.mutants --schedules 1000 --count 600 --markdown benchmarks/suites/mutants.md
    """
    options = "" if schedules is None else f" --seed {seed} --schedules {schedules} --states {states}"
    searches = schedules is not None or bool(counting)
    schedules = SCHEDULES if schedules is None else schedules
    _check(schedules, states, jobs, seed)
    chosen = _chosen(only)
    found: list[Hunted] = []
    interrupted = False
    try:
        for hunted in _hunt_each(chosen, Search(seed, schedules, states, counting, jobs), not searches):
            found.append(hunted)
            if not quiet:
                click.echo(f"{len(found)} of {len(chosen)}: {_one_line(hunted)}", err=True)
    except KeyboardInterrupt:
        interrupted = True
    except PoolError as error:
        raise UserError(str(error)) from None
    found.sort(key=lambda hunted: [mutant.name for mutant in chosen].index(hunted.name))
    _tell(chosen, found, as_json)
    if keep:
        _keep(found)
    if markdown is not None:
        options += f" --count {counting:g}" * bool(counting)
        again = f"python -m tests.tools.mutants{options} --markdown {markdown}"
        text = page({mutant.name: mutant for mutant in chosen}, found, again)
        markdown.write_text(text, encoding="utf-8")
    survived = bool(survivors(chosen, found))
    sys.exit(INTERRUPTED if interrupted else WRONG if survived else OK)


def _keep(found: list[Hunted]) -> None:
    try:
        write_killing_cases(
            killing_cases() | {hunted.name: hunted.killing_case for hunted in found if hunted.killing_case}
        )
    except OSError as error:
        raise UserError(f"{FILE} cannot be written ({error.strerror}); make it writable") from None


def _check(schedules: int, states: int, jobs: int, seed: int) -> None:
    if states < 0:
        raise UserError(f"--states {states} does not fit; write 0 or more")
    if schedules < 0:
        raise UserError(f"--schedules {schedules} does not fit; write 0 or more")
    if not 1 <= jobs <= 1024:
        raise UserError(f"--jobs {jobs} does not fit; write 1 to 1024, as {os.cpu_count() or 1}")
    if not 0 <= seed < 2**64:
        raise UserError(f"--seed {seed} does not fit; write 0 to 2**64 - 1")


def _chosen(only: tuple[str, ...]) -> list[Mutant]:
    """Return the mutants named in ``only``, or all. Raises UserError for an unknown or outdated one."""
    table = {mutant.name: mutant for mutant in mutants()}
    for name in only:
        if name not in table:
            raise UserError(f"no mutant {name!r}; there are: {', '.join(table)}")
    chosen = [mutant for mutant in table.values() if not only or mutant.name in only]
    try:
        for mutant in chosen:
            bent_sources(mutant)
    except StaleMutant as error:
        raise UserError(str(error)) from None
    return chosen


def _hunt_each(chosen: list[Mutant], search: Search, killing_cases_first: bool) -> Iterator[Hunted]:
    """Test each mutant in a fresh process, so that each imports its own mutated copy of the protocol."""
    os.environ.pop(VARIABLE, None)  # a compiled core cannot be mutated
    with process_pool(search.jobs, tasks_each=1) as pool:
        sound: dict[int, int] = {}  # by small job: the states that were explored without a mutant
        for found in (_confront_each if killing_cases_first else _search_each)(pool, chosen, search):
            if found.killing_case and found.killing_case.case:
                _judge_unbent(found.killing_case.case)
            job = found.killing_case.job if found.killing_case else None
            if job is not None and min(search.states, found.states) > sound.get(job, 0):
                sound[job] = min(search.states, 2 * found.states)
                _explore_unbent(sound[job], job)
            yield found


def _confront_each(pool: ProcessPoolExecutor, chosen: list[Mutant], search: Search) -> Iterator[Hunted]:
    """Rerun the stored case that caught each mutant before, and search anew only for those that pass it."""
    stored = killing_cases()
    asked = [pool.submit(confront, stored[m.name], search.states) for m in chosen if m.name in stored]
    caught = set()
    for found in (future.result() for future in asked):
        if found.labels:
            caught.add(found.name)
            yield found
    left = [mutant for mutant in chosen if mutant.name not in caught]
    # One that has a killing case was once caught alone, so its rule is not known to be guarded twice.
    guarded = [mutant for mutant in left if mutant.together in caught and mutant.name not in stored]
    yield from (Hunted(mutant.name, 0) for mutant in guarded)
    yield from _search_each(pool, [mutant for mutant in left if mutant not in guarded], search)


def _search_each(pool: ProcessPoolExecutor, chosen: list[Mutant], search: Search) -> Iterator[Hunted]:
    asked = [
        pool.submit(hunt, m.name, search.seed, search.schedules, search.states, search.counting)
        for m in chosen
    ]
    yield from (future.result() for future in asked)


def _explore_unbent(states: int, job: int) -> None:
    """Raise UserError if model checking fails on unmutated code, since every mutant would seem caught."""
    # Imported late: it loads the protocol, which child processes must mutate before importing it.
    from .explored import caught_by_exploring

    with process_pool(1) as pool:
        wrong = pool.submit(caught_by_exploring, states, job).result()[1]
    if wrong:
        raise UserError(f"explorations fail without any mutant ({wrong}): fix that first")


def _judge_unbent(case: dict[str, Any]) -> None:
    """Raise UserError if a drawn case that has caught a mutant also fails without one."""
    with process_pool(1) as pool:
        labels = pool.submit(labels_of, case).result()
    if labels:
        what = f"a drawn case fails without any mutant ({', '.join(labels)})"
        raise UserError(f"{what}: fix that first, or take another --seed")


def _one_line(hunted: Hunted) -> str:
    if not hunted.labels:
        return f"{hunted.name} is not caught alone, after {_budget(hunted)}"
    return f"{hunted.name} caught by {', '.join(hunted.labels)} after {_budget(hunted)}"


def _budget(hunted: Hunted) -> str:
    states = f", {hunted.states:,} states" if hunted.states else ""
    regressions = f", {hunted.regressions} regressions" if hunted.regressions else ""
    killing_case = ", its killing case" if hunted.by_killing_case else ""
    return (
        "its killing case"
        if killing_case and not hunted.schedules
        else f"{hunted.schedules:,} schedules{killing_case}{states}{regressions}"
    )


def _tell(chosen: list[Mutant], found: list[Hunted], as_json: bool) -> None:
    left = survivors(chosen, found)
    if as_json:
        rows = [
            {
                "name": h.name,
                "schedules": h.schedules,
                "by_killing_case": h.by_killing_case,
                "states": h.states,
                "regressions": h.regressions,
                "caught_by": list(h.labels),
                "failed": h.failed,
                "counted": h.counted,
            }
            for h in found
        ]
        click.echo(
            json.dumps({"mutants": rows, "caught": sum(bool(h.labels) for h in found), "survived": left})
        )
    else:
        _show({mutant.name: mutant for mutant in chosen}, found)
    if left:
        click.echo(f"{len(left)} of {len(found)} survived: {', '.join(left)}", err=True)


def _show(table: dict[str, Mutant], found: list[Hunted]) -> None:
    from rich import box
    from rich.console import Console
    from rich.table import Table

    shown = Table(title="mutants", box=box.SIMPLE, title_justify="left", title_style="bold")
    for column in ("mutant", "rule of", "caught by"):
        shown.add_column(column)
    shown.add_column("after", justify="right")
    for hunted in found:
        caught = ", ".join(hunted.labels) or beside(table[hunted.name], found) or "SURVIVED"
        shown.add_row(hunted.name, table[hunted.name].section, caught, _budget(hunted))
    sys.stderr.flush()
    Console(file=sys.stdout, highlight=False).print(shown)
