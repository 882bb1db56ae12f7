"""Shows the checker's result as tables: the guarantees, and how often each invariant was checked."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from .checker.guarantees import GAPS, HELD, NEVER_CHECKED, NOT_EXERCISED, VIOLATED, Guarantee

if TYPE_CHECKING:
    from rich.table import Table

# The invariants of docs/guarantees.md, in its order: what each promises, and what a run says nothing about if
# it has not exercised it.
MEANINGS = {
    "agreement": ("all ranks update, or none", "the commit of a step"),
    "atomicity": ("a replica's ranks are in sync", "that a replica's ranks stay in step"),
    "single_lineage": ("each step is committed once", "that each step is committed once"),
    "equality": ("replicas are bitwise equal", "bitwise equality of replicas"),
    "exactly_once": ("each sample is trained once", "exactly-once data"),
    "gradient": ("the right gradients are summed", "gradient values"),
    "convergence": ("failed replicas train again", "recovery of a failed replica"),
    "progress": ("a healthy job keeps training", "time limits on progress"),
    "fencing": ("replaced ranks change nothing", "fencing of replaced processes"),
    "blast_radius": ("healthy replicas keep running", "fault isolation"),
    "durability": ("no step is lost needlessly", "loss of committed steps"),
    "resources": ("recoveries leak no memory", "memory leaks"),
    "constant_batch": ("every step has the full batch", 'batch="constant"'),
    "shrinking": ("smaller replicas get less work", "replicas with fewer GPUs"),
    "going_back": ("rollbacks use the newest step", "rollbacks"),
    "same_program": ("replicas compute alike", "that replicas run the same program"),
    "whole_checkpoints": ("saved checkpoints stay valid", "checkpoint integrity"),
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
            table.add_row(name, f"{found['checked']:,}", f"{found['violated']:,}", text, MEANINGS[name][0])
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
        name: MEANINGS[name][1]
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
