"""Shows the checker's result as tables: the guarantees, and how often each invariant was checked."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from .checker.guarantees import GAPS, HELD, NEVER_CHECKED, NOT_EXERCISED, VIOLATED, Guarantee

if TYPE_CHECKING:
    from rich.table import Table

# What each invariant of docs/guarantees.md promises.
MEANINGS = {
    "agreement": "all ranks update, or none",
    "atomicity": "a replica's ranks are in sync",
    "single_lineage": "each step is committed once",
    "equality": "replicas are bitwise equal",
    "exactly_once": "each sample is trained once",
    "gradient": "the right gradients are summed",
    "convergence": "failed replicas train again",
    "progress": "a healthy job keeps training",
    "fencing": "replaced ranks change nothing",
    "blast_radius": "healthy replicas keep running",
    "durability": "no step is lost needlessly",
    "resources": "recoveries leak no memory",
    "constant_batch": "every step has the full batch",
    "shrinking": "smaller replicas get less work",
    "going_back": "rollbacks use the newest step",
    "same_program": "replicas compute alike",
    "whole_checkpoints": "saved checkpoints stay valid",
}
# What a run says nothing about if it has not exercised the invariant.
_SUBJECTS = {
    "agreement": "the commit of a step",
    "atomicity": "that a replica's ranks stay in step",
    "single_lineage": "that each step is committed once",
    "equality": "bitwise equality of replicas",
    "exactly_once": "exactly-once data",
    "gradient": "gradient values",
    "convergence": "recovery of a failed replica",
    "progress": "time limits on progress",
    "fencing": "fencing of replaced processes",
    "blast_radius": "fault isolation",
    "durability": "loss of committed steps",
    "resources": "memory leaks",
    "constant_batch": 'batch="constant"',
    "shrinking": "replicas with fewer GPUs",
    "going_back": "rollbacks",
    "same_program": "that replicas run the same program",
    "whole_checkpoints": "checkpoint integrity",
}


def guarantees_table(guarantees: Mapping[str, Guarantee]) -> Table:
    """Tabulate the three guarantees, with what each was checked on."""
    table = titled_table("guarantees")
    table.add_column("guarantee", no_wrap=True)
    table.add_column("verdict", no_wrap=True)
    table.add_column("what was checked")
    for name, found in guarantees.items():
        table.add_row(name, found["verdict"], found["checked_on"])
    return table


def invariants_table(
    invariants: Mapping[str, Mapping[str, int]],
    expected: frozenset[str],
    is_whole: bool = True,
    guarantees: Mapping[str, Guarantee] | None = None,
) -> Table:
    """Tabulate how often each invariant was checked. ``expected`` has those that the run should have
    exercised, and ``is_whole`` is False if entries of its log are known to be missing. Those of ``untested``
    are left out."""
    table = titled_table("invariants")
    table.add_column("invariant", no_wrap=True)
    table.add_column("checks", justify="right")
    table.add_column("violated", justify="right")
    table.add_column("", no_wrap=True)
    table.add_column("meaning")
    left_out = untested(invariants, expected, guarantees)
    for name, found in invariants.items():
        if name not in left_out:
            text = verdict(name, found, expected)
            text = GAPS if text == HELD and not is_whole else text
            table.add_row(
                name, f"{found['checked']:,}", f"{found['violated']:,}", text, MEANINGS.get(name, "")
            )
    return table


def untested(
    invariants: Mapping[str, Mapping[str, int]],
    expected: frozenset[str],
    guarantees: Mapping[str, Guarantee] | None = None,
) -> dict[str, str]:
    """Return the invariants that a run has not exercised, each with its subject in words. Convergence is one
    of them if the ``guarantees`` show no recovery."""
    has_recovered = not guarantees or guarantees["catch-up convergence"]["verdict"] != NOT_EXERCISED
    return {
        name: _SUBJECTS.get(name, name)
        for name, found in invariants.items()
        if (text := verdict(name, found, expected)) == NOT_EXERCISED
        or (name == "convergence" and text == HELD and not has_recovered)
    }


def verdict(name: str, found: Mapping[str, int], expected: frozenset[str]) -> str:
    """Return whether an invariant held, was violated, or was not checked, as the table prints it."""
    if found["violated"]:
        return VIOLATED
    if found["checked"]:
        return HELD
    return NEVER_CHECKED if name in expected else NOT_EXERCISED


def titled_table(title: str) -> Table:
    from rich import box
    from rich.table import Table

    return Table(title=title, box=box.SIMPLE, title_justify="left", title_style="bold")
