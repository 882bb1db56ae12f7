"""Saves a failing case: its smallest form, the command that replays it, and its events.

case.json holds the minimised case, and is enough to run it again. schedule.json and settings.json hold the
same case as input for ``fthsdp emulate``. drawn.json holds the case before it was minimised.
"""

import shlex
from collections.abc import Iterator
from pathlib import Path

import msgspec

import faultinject
from emulator.virtual.config.settings_file import to_json
from faultinject.checker import narrate
from faultinject.checker.readable import describe
from faultinject.fuzz import Case, formats, shrink
from faultinject.fuzz.shrink import TRIES
from ftruntime.system.files import write_atomic

from .run import SLOW, STUCK, Ran, judge, run, settings_of

CASE, SCHEDULE, SETTINGS = "case.json", "schedule.json", "settings.json"
STORY, DRAWN = "story.txt", "drawn.json"
FILES = (CASE, SCHEDULE, SETTINGS, STORY, DRAWN)
REPORT, FAILURES = "report.json", "failures"  # in the folder of a campaign
ALIKE = 2  # failures with the same labels that are shrunk
SHRUNK_SECONDS = 10.0  # time limit of one attempt at shrinking
TAIL = 30  # last log entries shown for a failure that violates no invariant
UNTOLD = ("computed", "reused", "applied", "dropped")  # omitted: every rank logs them each round


def smaller(case: Case, labels: tuple[str, ...], tries: int = TRIES) -> Case:
    """Shrink ``case`` to the smallest variant found that still fails with one of ``labels``."""
    if labels == (SLOW,):
        return case  # each try would take as long
    wanted = frozenset(labels)
    return shrink(case, lambda other: bool(wanted & set(judge(other, SHRUNK_SECONDS).labels)), tries)


def write_failure(folder: Path, seed: int, drawn: Case, small: Case) -> str:
    """Rerun the minimised case ``small``, save it and its events in ``folder``, and return a replay command.

    Raises OSError.
    """
    folder.mkdir(parents=True, exist_ok=True)
    found = run(small)
    case_file, config, schedule = (shlex.quote(str(folder / name)) for name in (CASE, SETTINGS, SCHEDULE))
    command = f"fthsdp fuzz --replay {case_file}"
    faultinject.dump(small.schedule, folder / SCHEDULE)
    write_atomic(folder / SETTINGS, to_json(settings_of(small)))
    for name, case in ((CASE, small), (DRAWN, drawn)):
        content = msgspec.json.encode({"format": formats.CASE, **msgspec.to_builtins(case)})
        write_atomic(folder / name, msgspec.json.format(content, indent=1) + b"\n")
    traced = f"with its log and trace: fthsdp emulate --config {config} --faults {schedule}"
    lines = [f"case {drawn.number} of seed {seed}", f"again: {command}", traced, "", *story(found, small)]
    if not found.verdict.labels:
        lines.append("it was wrong in the campaign, and not again: that depended on the wall clock")
    write_atomic(folder / STORY, "\n".join(lines).encode() + b"\n")
    return command


def story(found: Ran, case: Case) -> Iterator[str]:
    """Yield lines that describe ``case``, what was wrong in its run, and the events that led there."""
    shape = case.shape
    ranks = f"{shape.replicas} replicas x {shape.ranks_per_replica} ranks"
    yield f"{ranks}, at least {shape.min_replicas} replicas to train"
    for fault in case.faults:
        yield f"  {msgspec.json.encode(fault).decode()}"
    yield from ("", "wrong: " + (", ".join(found.verdict.labels) or "nothing"))
    yield from (f"  {line}" for line in found.verdict.details)
    for each in found.result.invariants.values() if found.result else ():
        if each.violations:
            yield from ("", *narrate(found.entries, each.violations[0]))
    if found.result is None or found.verdict.labels == (STUCK,):
        told = [entry for entry in found.entries if entry[0] not in UNTOLD]
        yield from ("", "the end of the log:", *map(describe, told[-TAIL:]))
