"""Runs many seeds in parallel, locally or on a Ray cluster, and caches their results.

A result depends only on the job and the seed, not on the machine.
"""

import hashlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec

from emulator.virtual.results.run_folder import RunDir
from ftruntime.compiled import ROOT
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import read_number, write_atomic

from ..virtual.pool import RAY, in_order, process_pool
from .job import Accept, Planned, PlannedJob, changed
from .seed import GO_ON, SeedResult, emulated_steps, run_seed

LOOK_S = 0.5  # polling interval for progress

OnProgress = Callable[[int], object]  # gets the steps committed by all runs


class Task(NamedTuple):
    """Asks for the emulation of one seed of a job. A run on this machine leaves its files in ``keep``."""

    job: PlannedJob
    seed: int
    keep: Path | None = None

    @property
    def steps(self) -> int:
        """About how many steps are emulated."""
        return emulated_steps(self.job, self.seed)

    @property
    def name(self) -> str:
        """The cache key. It ignores the job's name, plan, thresholds and number of seeds."""
        job = changed(self.job, "run.seeds", 1)
        plain = msgspec.structs.replace(job, name="", sources={}, plan=Planned(), accept=Accept())
        text = msgspec.json.encode([_code(), plain, self.seed])
        return hashlib.blake2b(text, digest_size=10).hexdigest()


@cache
def _code() -> str:
    """Return a digest of this project's sources, so that a code change invalidates the cache."""
    digest = hashlib.blake2b(digest_size=8)
    for package in ("ftruntime", "faultinject", "conformance", "emulator", "fthsdp"):
        for path in sorted((ROOT / package).rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()


class ResultCache:
    """Keeps each task's result in a file in ``folder``, so that an interrupted command can resume.

    The constructor raises OSError if the folder cannot be made, so that this is known before any run.
    """

    def __init__(self, folder: Path) -> None:
        folder.parent.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder if folder.exists() else folder.parent).close()
        self._folder = folder

    def get(self, task: Task) -> SeedResult | None:
        """Return the stored result of an equal task, or None if there is none that can be read."""
        try:
            found = msgspec.json.decode((self._folder / f"{task.name}.json").read_bytes(), type=SeedResult)
            if task.keep is None or RunDir.open(task.keep).summary()["trace_hash"] == found.trace_hash:
                return found
        except OSError, msgspec.DecodeError, ConfigError, KeyError:
            pass
        return None

    def put(self, task: Task, found: SeedResult) -> None:
        """Store the result of a task. Raises OSError."""
        self._folder.mkdir(exist_ok=True)
        write_atomic(self._folder / f"{task.name}.json", msgspec.json.encode(found))


def carry_out(
    tasks: Sequence[Task], kept: ResultCache, jobs: int, engine: str, on_progress: OnProgress
) -> list[SeedResult]:
    """Run the ``tasks`` that are not cached, ``jobs`` at a time, and return all results in their order.

    Raises PoolError, ConfigError, OSError. Ctrl-C ends the runs; those that are done are kept.
    """
    found = {number: result for number, task in enumerate(tasks) if (result := kept.get(task))}
    done = sum(tasks[number].steps for number in found)
    on_progress(done)
    if missing := [number for number in range(len(tasks)) if number not in found]:
        somewhere = _in_cluster if engine == RAY else _here
        for n, result in somewhere([tasks[n] for n in missing], jobs, lambda more: on_progress(done + more)):
            found[missing[n]] = result
            kept.put(tasks[missing[n]], result)
    return [found[number] for number in range(len(tasks))]


def _here(tasks: list[Task], jobs: int, on_progress: OnProgress) -> Iterator[tuple[int, SeedResult]]:
    """Run ``tasks`` in processes on this machine, and yield the index and result of each as it ends."""
    with tempfile.TemporaryDirectory(prefix="fthsdp-") as scratch:
        notes = [Path(scratch) / str(number) for number in range(len(tasks))]
        go_on = Path(scratch) / GO_ON
        go_on.touch()
        steps, totals = [0] * len(tasks), [task.steps for task in tasks]
        with process_pool(min(jobs, len(tasks))) as pool:
            try:
                waiting = {pool.submit(run_seed, *task, notes[n]): n for n, task in enumerate(tasks)}
                while waiting:
                    for future in wait(waiting, LOOK_S, FIRST_COMPLETED).done:
                        number = waiting.pop(future)
                        steps[number] = totals[number]  # A short run may end before it has noted any.
                        yield number, future.result()
                    # Steps that were rolled back are committed again, and a file may just be being written.
                    noted = map(min, map(read_number, notes), totals)
                    steps = [max(pair) for pair in zip(steps, noted, strict=True)]
                    on_progress(sum(steps))
            finally:
                go_on.unlink()  # cancels the runs in progress, for which the pool waits


def _in_cluster(tasks: list[Task], jobs: int, on_progress: OnProgress) -> Iterator[tuple[int, SeedResult]]:
    steps, batches = 0, (range(n, n + 1) for n in range(len(tasks)))
    for number, found in enumerate(in_order(_batch, tasks, batches, jobs, RAY)):
        steps += tasks[number].steps
        on_progress(steps)
        yield number, found


def _batch(tasks: list[Task], numbers: range) -> list[SeedResult]:
    return [run_seed(tasks[number].job, tasks[number].seed) for number in numbers]
