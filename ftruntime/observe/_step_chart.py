"""Draws which replicas have trained which steps, as plain text. Dry runs and crash tests both print it."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

COLUMNS: Final = 78  # a report may indent it by two
MAX_REPLICAS: Final = 16  # above so many, those that nothing has happened to share a row
LABEL_EVERY: Final = 10  # columns, if there is no room for the number of each step
TRAINED, FAULT, OUT, PARTLY, WRONG = "#", "x", ".", ":", "!"
MEANINGS: Final = {
    TRAINED: "trained",
    FAULT: "fault injected",
    OUT: "down or recovering",
    PARTLY: "down for some of these steps",
    WRONG: "a check first fails",
}
Row = tuple[str, list[str]]  # its label, and a mark for each column


def step_chart(
    replicas: int,
    trained: Mapping[int, Collection[int]],
    faults: Iterable[tuple[int, Collection[int]]],
    wrong: Collection[int] = (),
) -> list[str]:
    """Return the lines of the chart, or none if no step was trained. A column may stand for several steps.

    trained:  the replicas that have trained each step
    faults:   the step of each fault, and the replicas that it has hit; none for a fault of the whole job
    wrong:    the steps in which a check has failed
    """
    if not trained:
        return []
    hit: dict[int | None, set[int]] = {}
    for step, targets in faults:
        for target in (0,) if replicas == 1 else targets or (None,):
            hit.setdefault(target, set()).add(step)
    known = set(trained).union(wrong, *hit.values())
    steps = range(min(known), max(known) + 1)
    indent = max(len(f"replica {replicas - 1}"), len("all others")) + 2
    room = COLUMNS - indent
    size = -(-len(steps) // room)
    columns = [steps[first : first + size] for first in range(0, len(steps), size)]

    rows = _replica_rows(replicas, columns, trained, hit)
    for label, mark, marked in (("whole job", FAULT, hit.get(None, ())), ("check", WRONG, wrong)):
        if marked:
            rows.append((label, [mark if any(step in marked for step in each) else " " for each in columns]))
    used = {mark for _, marks in rows for mark in marks}
    legend = [f"{mark} {meaning}" for mark, meaning in MEANINGS.items() if mark in used]
    legend += [f"(a column is {size} steps)"] if size > 1 else []

    width = len(str(steps[-1])) + 1
    if len(steps) * width <= room:
        axis = "".join(f"{step:<{width}}" for step in steps)
    else:
        width = 1
        axis = "".join(f"{each[0]:<{LABEL_EVERY}}" for each in columns[::LABEL_EVERY]).rstrip()
        axis = axis if len(axis) <= room else axis.rpartition(" ")[0]
    cells = [
        ("step", axis),
        *((label, "".join(mark.ljust(width) for mark in marks)) for label, marks in rows),
    ]
    return [*(f"{label:{indent}}{text}".rstrip() for label, text in cells), *_filled(legend, indent)]


def _replica_rows(
    replicas: int,
    columns: Sequence[range],
    trained: Mapping[int, Collection[int]],
    hit: Mapping[int | None, set[int]],
) -> list[Row]:
    def mark(replica: int | None, steps: range) -> str:
        if replica is not None and not hit.get(replica, set()).isdisjoint(steps):
            return FAULT
        present = {replica is None or replica in trained[step] for step in steps if step in trained}
        if len(present) == 1:
            return TRAINED if present.pop() else OUT
        return PARTLY if present else " "

    def row(replica: int | None) -> list[str]:
        return [mark(replica, steps) for steps in columns]

    rows = [(f"replica {replica}" if replicas > 1 else "job", row(replica)) for replica in range(replicas)]
    undisturbed = row(None)
    disturbed = [each for each in rows if each[1] != undisturbed]
    if replicas <= MAX_REPLICAS or len(disturbed) == replicas:
        return rows
    return [*disturbed, ("all others" if disturbed else "all", undisturbed)]


def _filled(entries: Sequence[str], indent: int) -> list[str]:
    """Put the ``entries`` of the legend on as few lines as they need."""
    lines: list[str] = []
    for entry in entries:
        if lines and len(f"{lines[-1]}   {entry}") <= COLUMNS:
            lines[-1] += f"   {entry}"
        else:
            lines.append(" " * indent + entry)
    return lines
