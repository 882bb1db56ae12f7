"""Merges what leaders and launchers have reported into one row for each failure.

One crash is seen many times: the launcher sees the process end, each peer loses a connection and a round, and
the lease ends. The reports name the same replica at about the same time, which is what groups them.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from ftruntime.health.failure_causes import JobFailure

from .observer import NOTICES
from .report import LEFT, Report, ReportedFailure

SAME_S: Final = 10.0  # the reports of one failure come within this time of each other
LEASE_S: Final = 120.0  # except for the end of the lease, which may come this much later
# The reports whose words describe a failure best come first. The launcher's has no kind.
TELLING: Final = ("", "own-fault", "exit")


class Sighting(NamedTuple):
    """Holds one report of a failure, from a leader or a launcher. Several may describe the same failure."""

    failure: ReportedFailure
    source: str
    record: JobFailure | None = None


def failure_rows(reports: Iterable[Report]) -> list[dict[str, Any]]:
    """Return all failures that ``reports`` mention, newest first."""
    reports = list(reports)
    sightings = [
        Sighting(failure, f"replica {report.replica}" if report.source == "leader" else "launcher")
        for report in reports
        for failure in report.failures
        if failure.kind != LEFT
    ]
    for record in dict.fromkeys(record for report in reports for record in report.records):
        failure = ReportedFailure(record.time, 0, record.replica, record.reason)
        sightings.append(Sighting(failure, "launcher", record))
    groups: list[list[Sighting]] = []
    latest: dict[object, list[Sighting]] = {}
    for sighting in sorted(sightings, key=lambda sighting: sighting.failure.time):
        failure = sighting.failure
        key = (failure.culprit, failure.cause if failure.kind in NOTICES or failure.culprit < 0 else None)
        if key not in latest or not _belongs(sighting, latest[key]):
            latest[key] = []
            groups.append(latest[key])
        latest[key].append(sighting)
    return sorted(map(_row, groups), key=lambda row: -row["time"])


def _belongs(sighting: Sighting, group: list[Sighting]) -> bool:
    """Return whether the report ``sighting`` describes the same failure as the reports in ``group``. A
    launcher reports each failure only once."""
    if sighting.source == "launcher" and any(other.source == "launcher" for other in group):
        return False
    within_s = LEASE_S if sighting.failure.kind == "lease-ended" else SAME_S
    return sighting.failure.time - group[-1].failure.time <= within_s


def _row(group: list[Sighting]) -> dict[str, Any]:
    def rank(sighting: Sighting) -> tuple[bool, int]:
        kind = sighting.failure.kind
        return sighting.source != "launcher", TELLING.index(kind) if kind in TELLING else len(TELLING)

    best, _, record = min(group, key=rank)
    return {
        "time": group[0].failure.time,
        "round": max(sighting.failure.round for sighting in group),
        "culprit": best.culprit,
        "kind": best.kind if best.kind in NOTICES else "failure",
        "cause": best.cause,
        "seen_by": sorted({sighting.source for sighting in group}),
        **(record.as_json() if record else {}),
    }
