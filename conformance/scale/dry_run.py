"""What the pytest fixture ``dry_run`` gives a test (docs/dry-runs.md)."""

import json
import math
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from faultinject import Schedule, dump, dumps, kind_of
from faultinject._drawn import Scalable, leaving_room
from faultinject._schedule_runs import ScheduleRuns, inputs_of, note_events
from faultinject._situations import Course
from faultinject.live.injector import struck_file
from ftruntime.launch.ranks.parent_death import bound
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import masked_words

BAD_INPUT: Final = 2  # exit status


class Outcome(NamedTuple):
    """The summary of one run, and a report of its ``failure``, which is empty if it has passed."""

    summary: dict[str, Any]
    failure: str


def _symptom(outcome: Outcome) -> object:
    """Return the first words of a failure's report, without the numbers that vary between runs."""
    words = re.findall(r"[A-Za-z_]+", outcome.failure.partition("\n")[0])[:5]
    return words or bool(outcome.failure)


def _flags(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        for each in value if isinstance(value, list | tuple | range) else [value]:
            if each is not None and each is not False:
                yield f"--{name.replace('_', '-')}" + ("" if each is True else f"={each}")


class DryRun:
    """Runs jobs with ``fthsdp run --replicas``, each in a new subfolder of ``folder``."""

    def __init__(self, folder: Path, say: Callable[[str], object] = lambda line: None) -> None:
        self._folder = folder
        self._say = say
        self._jobs = 0
        self._runs: ScheduleRuns[Outcome] | None = None
        self._unprovoked: Outcome | None = None  # of a job that has failed before its first fault
        self._courses: dict[Hashable, Course] = {}

    def __call__(
        self,
        script: str | Sequence[str],
        schedule: Schedule | None = None,
        *,
        nodes: int = 0,
        seed: int = 0,
        mock_gpu: str = "h100:8",
        **options: Any,
    ) -> dict[str, Any]:
        """Run ``script`` in a job of the shape ``schedule.job`` under its faults, and return the summary.

        The other arguments are options of ``fthsdp run``, such as ``compute_mib=4``, ``fold=True`` or
        ``unfold=[8, 16]``; by default a replica has two nodes. If the run fails, this finds the fewest and
        earliest faults with which it fails alike, and raises AssertionError with the command that replays
        them. Raises ConfigError for bad input.
        """
        __tracebackhide__ = True
        if "folder" in options or ("faults" in options and schedule):
            raise ConfigError("dry_run gives each run its folder, and its schedule as faults: leave that out")
        schedule = schedule or Schedule(faults=())
        if (shape := schedule.job) is not None:
            options = {"replicas": shape.replicas, "ranks": shape.ranks_per_replica} | options
        if "replicas" not in options:
            raise ConfigError(
                "the schedule has no job: give it job=JobShape(...), or give replicas= and ranks="
            )
        if not options.get("fold"):
            nodes = nodes or options["replicas"] * math.gcd(2, options.get("ranks", 1))
        options = {"mock_gpu": mock_gpu, **options, "nodes": nodes or None, "seed": seed}
        command = shlex.split(script) if isinstance(script, str) else map(str, script)
        words = (*_flags(options), "--", *command)
        if self._runs is None or self._runs.is_over():
            self._runs = ScheduleRuns(_symptom)
        self._unprovoked = None
        job = shape, words, inputs_of(words, Path.cwd())
        scaled = self._runs.scaled(job, schedule.faults, partial(self._scaled, job))
        summary, failure = self._runs.result(
            job, scaled, lambda faults: self._unprovoked or self._run(replace(schedule, faults=faults), words)
        )
        if failure:
            raise AssertionError("\n".join(filter(None, (failure, self._runs.doubt))))
        checked = summary.get("check") or {}
        if course := checked.get("course"):
            self._courses.setdefault(job, msgspec.convert(course, Course))
        note_events(checked.get("situations", {}))
        return summary

    def _scaled(self, job: Hashable, drawn: Scalable) -> tuple[Any, ...]:
        """Spread ``drawn`` over the script, once an earlier job has shown its length."""
        course = self._courses.get(job)
        return leaving_room(drawn.scaled(course), course) if course else tuple(drawn)

    def _run(self, schedule: Schedule, words: tuple[str, ...]) -> Outcome:
        folder = Path(tempfile.mkdtemp(prefix="run-", dir=self._folder))
        faults, log, file = folder / "faults.json", folder / "output.txt", folder / "job" / "rehearsal.json"
        dump(schedule, faults)
        arguments = ["--faults", str(faults), *words]
        command = [sys.executable, "-P", "-m", "fthsdp", "run", "--folder", str(file.parent), *arguments]
        self._jobs += 1
        kinds = ", ".join(map(kind_of, schedule.faults)) or "no fault"
        self._say(f"running job {self._jobs} with {kinds}; its progress is in {log}")
        with log.open("wb") as output:
            status = subprocess.call(bound(command), stdout=output, stderr=output)
        last = log.read_text(errors="replace").splitlines()[-1:]
        if status == BAD_INPUT:
            raise ConfigError("".join(last))
        summary = json.loads(file.read_bytes()) if file.exists() else {}
        lines = [*(summary.get("problems") or last), dumps(schedule), f"output: {log}"]
        lines.append(f"replay: fthsdp run {shlex.join(masked_words(arguments))}")
        outcome = Outcome(summary, "\n".join(lines) if status else "")
        was_struck = any(
            struck_file(file.parent, n, "anywhere").exists() for n in range(len(schedule.faults))
        )
        if status and not (was_struck or summary.get("check")):
            self._unprovoked = outcome  # so fewer faults need no job
        return outcome
