"""Starts the processes of ``real_bytes.py``, and reads their events."""

import contextlib
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from tests.processes import Processes

RANK = Path(__file__).resolve().with_name("real_bytes_rank.py")
USUAL_STEPS = 6
Event = dict[str, Any]
Cost = dict[str, float]
Row = Sequence[str]


class Run(Processes):
    """Processes of ``real_bytes_rank.py``, and their events. ``python`` has the fthsdp that they use."""

    python = sys.executable

    def fthsdp(self, *arguments: object, **variables: str) -> Any:
        return self.start(self.python, "-m", "fthsdp", *arguments, **variables)

    def launch(self, replicas: int, loop: str, megabytes: int, *options: object) -> None:
        """Launch a job that restarts a replica at once, however often it is killed."""
        options += ("--replicas", replicas, "--rest", 0, "--tries", 100)
        self.fthsdp("launch", *options, "--", RANK, loop, megabytes)

    def until_restarted(self, replica: int, earlier: int) -> None:
        """Wait for the first update of the process that follows ``earlier`` ones of ``replica``."""
        self.runs_until(lambda: len(self.events("built", replica=replica)) > earlier)
        pid = self.events("built", replica=replica)[-1]["pid"]
        self.runs_until(lambda: self.events("update", pid=pid))

    def events(self, what: str, **fields: object) -> list[Event]:
        with (self.folder / "events.jsonl").open("a+") as file:
            file.seek(0)
            found = [json.loads(line) for line in file if line.endswith("\n")]
        return [event for event in found if (fields | {"what": what}).items() <= event.items()]

    def to_the_end(self, loop: str, megabytes: int) -> None:
        """Run one process. It continues from the checkpoint of the one before, if there is any."""
        for path in self.folder.glob("checkpoints-*/*/step-*"):
            self.variables["FTHSDP_BEGIN_WITH"] = str(path)
        self.start(sys.executable, RANK, loop, megabytes)
        assert self.statuses() == [0], self.diagnosis()

    def first_update(self, replica: int = 0) -> Cost:
        built = self.events("built", replica=replica)[-1]
        return between(built, self.events("update", pid=built["pid"])[0])

    def step(self) -> Cost:
        steps = [between(*pair) for pair in pairwise(self.events("update", replica=0)[-USUAL_STEPS:])]
        return medians(steps)

    def until_both_train(self, steps: int) -> None:
        goal = len(self.events("update", replica=1, members=2)) + steps
        self.runs_until(lambda: len(self.events("update", replica=1, members=2)) >= goal)


@contextlib.contextmanager
def running(python: str = sys.executable) -> Iterator[Run]:
    with tempfile.TemporaryDirectory() as folder, Run(Path(folder), GLOO_SOCKET_IFNAME="lo") as run:
        if python != sys.executable:
            run.python, run.variables["PYTHONPATH"] = python, ""
        yield run


def between(first: Event, last: Event) -> Cost:
    return {key: last[key] - first[key] for key in ("wall", "cpu", "read", "written")}


def medians(costs: Sequence[Cost]) -> Cost:
    return {key: median(cost[key] for cost in costs) for key in costs[0]}
