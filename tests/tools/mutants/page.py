"""Renders the results of mutation testing as a Markdown page."""

from collections.abc import Mapping, Sequence

from emulator.virtual.results.summary import release

from .child import Hunted
from .table import Mutant


def beside(mutant: Mutant, found: Sequence[Hunted]) -> str:
    """Return a note if ``mutant`` removes only one of a rule's several safeguards, and the mutant that
    removes them all was caught. Otherwise return ""."""
    caught = {hunted.name for hunted in found if hunted.labels}
    return f"guarded twice: caught as {mutant.together}" if mutant.together in caught else ""


def survivors(table: Sequence[Mutant], found: Sequence[Hunted]) -> list[str]:
    """Return the names of the uncaught mutants. A mutant that removes one of several redundant safeguards
    counts as caught if the mutant that removes them all was caught."""
    by_name = {mutant.name: mutant for mutant in table}
    return [h.name for h in found if not h.labels and not beside(by_name[h.name], found)]


def page(table: Mapping[str, Mutant], found: Sequence[Hunted], command: str) -> str:
    """Render the results as a Markdown page. For each mutant it shows what caught it, after how much search,
    and how many schedules catch it. ``command`` is quoted as the page's source."""
    rows = [_row(table[hunted.name], hunted, found) for hunted in found]
    caught = sum(bool(hunted.labels) for hunted in found)
    left = len(survivors(list(table.values()), found))
    guarded = len(found) - caught - left
    said = f"{caught} of {len(found)} are caught; {guarded} are guarded twice; {left} survive."
    introduction = INTRODUCTION.format(command=command, version=release())
    return introduction + "\n".join((said, "", *HEADER, *rows)) + "\n"


def _row(mutant: Mutant, hunted: Hunted, found: Sequence[Hunted]) -> str:
    cells = (
        f"`{hunted.name}`",
        f"{mutant.rule} ({mutant.section})",
        ", ".join(map(_check, hunted.labels)) or beside(mutant, found) or "**survived**",
        _after(hunted),
        f"{hunted.failed:,} of {hunted.counted:,}" if hunted.counted else "not counted",
    )
    return f"| {' | '.join(cell.replace('|', '/') for cell in cells)} |"


def _check(label: str) -> str:
    """Name the check that caught a mutant. The text of its error is left to the command's output."""
    if label.startswith("explored: "):
        return "exploration"
    return label.replace("AssertionError in", "an assertion in")


def _after(hunted: Hunted) -> str:
    if hunted.by_killing_case:
        return "its killing case"
    if not (hunted.schedules or hunted.states or hunted.regressions):
        return "no search"
    if hunted.regressions:
        return f"{hunted.regressions} regressions"
    return f"{hunted.states:,} states" if hunted.states else f"{hunted.schedules:,} schedules"


INTRODUCTION = """\
# Mutants: which safeguards are noticed when they are gone

Each mutant takes one safeguard out of the protocol ([how](../../CONTRIBUTING.md#mutants)). Its killing case
is what has caught it before: a drawn schedule, the exploration of a small job, or one of
the [protocol's regressions](../../tests/tools/regressions/README.md) or of
[the emulator's regressions](../../tests/tools/emulator_regressions/README.md).
This page was written by fthsdp {version}, with

```sh
{command}
```

*Noticed by*: how many of the drawn schedules fail, of how many. It is known only with `--count`.

"""
HEADER = (
    "| mutant | rule (design) | caught by | after | noticed by |",
    "|---|---|---|---|---|",
)
