"""Runs one case and checks that every invariant holds and the job reaches its last step,
unless a crash loop has used up its retries.

Nothing is written to disk. Samples have ids but no text, because their content does not affect the protocol.
"""

import gc
import hashlib
import signal
import sys
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.config.settings_file import convert
from emulator.virtual.emulation import Emulation
from faultinject import kind_of
from faultinject.checker import Result, check
from faultinject.fuzz import Case
from faultinject.vocabulary import Crash
from ftruntime.launch.rules.supervisor import TRIES
from ftruntime.protocol.ledger import SampleRange

AGAIN_S = 0.5  # interval at which the timeout signal repeats
MOST_SECONDS = 30.0  # of CPU time; a case usually takes 0.1 s, so this means an endless loop
SLOW, STUCK, ENDLESS = "too slow", "stuck", "never given up"
COLLECT_EVERY = 16  # cases between two collections of garbage


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a case, which does not depend on the machine.

    labels:   what failed, for grouping: invariants' names, "stuck", or an error and its place; () if nothing
    details:  the same failures in readable form
    checked:  how often each invariant was checked
    faults:   how many faults took effect, by kind. ``phases`` counts them by their scheduled phase
    points:   how often each fault point was reached. ``struck`` counts the faults injected at each point
    events:   how often each notable event, such as a restart, occurred
    """

    number: int
    labels: tuple[str, ...] = ()
    details: tuple[str, ...] = ()
    checked: dict[str, int] = {}
    faults: dict[str, int] = {}
    phases: dict[str, int] = {}
    points: dict[str, int] = {}
    struck: dict[str, int] = {}
    events: dict[str, int] = {}
    virtual_seconds: float = 0.0


class Ran(msgspec.Struct, frozen=True):
    """Holds the outcome of one fuzzing case: its verdict, its event log and the checker's result."""

    verdict: Verdict
    entries: list[Any]
    result: Result | None


class TooSlow(BaseException):
    """The case ran out of time. Not an Exception, so that no error handler swallows it."""


class Names:
    """Stands in for a training corpus. The content of each sample is just its id, "STREAM/INDEX"."""

    def tokens(self, stream: int, index: int) -> bytes:
        return f"{stream}/{index}".encode()

    def digest(self, ranges: Sequence[SampleRange]) -> int:
        spelt = "/".join(f"{r.stream}:{r.start}+{r.count}" for r in ranges)
        return int.from_bytes(hashlib.blake2b(spelt.encode(), digest_size=8).digest(), "little")


def settings_of(case: Case) -> RunSettings:
    """Return the emulator's settings for ``case``. Raises ConfigError for a job that cannot run."""
    return convert({key: value for key, value in case.job.items() if key != "revision"})  # of stored cases


def judge(case: Case, seconds: float = MOST_SECONDS) -> Verdict:
    return run(case, seconds).verdict


def run(case: Case, seconds: float = MOST_SECONDS) -> Ran:
    """Run ``case`` to its end, or for ``seconds`` of CPU time, and check it."""
    entries: list[Any] = []
    emulation = Emulation(settings_of(case), case.schedule, entries.append, corpus=Names(), points=True)
    labels, details, result = _carry_out(emulation, entries, seconds)
    head = emulation.the_hub.store.head
    out_of_data = head is not None and head.finished
    crashes = _crashes_without_progress(case, entries)
    may_stop = out_of_data or (emulation.given_up and crashes >= TRIES)
    if not labels and emulation.step_reached < (steps := case.job["steps"]) and not may_stop:
        at = f"step {emulation.step_reached} of {steps} after {emulation.now:,.0f} virtual seconds"
        labels, details = (STUCK,), (emulation.given_up or f"no fault was left, and the job stood at {at}",)
    if not labels and crashes > TRIES:
        labels, details = (ENDLESS,), (f"a replica has crashed {crashes} times without a new highest step",)
    verdict = Verdict(
        number=case.number,
        labels=labels,
        details=details,
        checked={} if result is None else {name: found.checked for name, found in result.invariants.items()},
        faults=dict(Counter(kind_of(fault) for fault in emulation.faults_injected)),
        phases=dict(Counter(str(fault.phase) for fault in emulation.faults_injected if fault.phase)),
        points={} if emulation.points is None else dict(emulation.points.reached),
        struck=dict(Counter(fault.point for fault in emulation.faults_injected if fault.point)),
        events=dict(_events(entries) + Counter({"jobs given up": int(bool(emulation.given_up))})),
        virtual_seconds=round(emulation.now, 6),
    )
    return Ran(verdict, entries, result)


def _carry_out(
    emulation: Emulation, entries: list[Any], seconds: float
) -> tuple[tuple[str, ...], tuple[str, ...], Result | None]:
    try:
        with _deadline(seconds):
            emulation.run()
            result = check(entries)
    except TooSlow:
        return (SLOW,), (f"still at it after {seconds:g} s, at {emulation.now:g} virtual seconds",), None
    except Exception as error:  # a protocol assertion, or any other symptom of a bug
        last = traceback.extract_tb(error.__traceback__)[-1]
        label = f"{type(error).__name__} in {Path(last.filename).name}:{last.name}"
        return (label,), tuple(traceback.format_exc().strip().splitlines()), None
    firsts = (line for found in result.invariants.values() for line in found.first[:2])
    return _labels(result), (*result.failures, *firsts), result


def _labels(result: Result) -> tuple[str, ...]:
    """Return short labels for the checker's failures, such as the names of the violated invariants."""
    names = [name for name, found in result.invariants.items() if found.violated]
    never = [f"{line.split(':')[0]} never checked" for line in result.failures if "never checked" in line]
    return (*names, *never) or (("checker",) if result.failures else ())


def _crashes_without_progress(case: Case, entries: list[Any]) -> int:
    """Return the most lives that one replica has lost between two highest steps. It is 0 unless all faults
    crash replicas: a lost host costs no retry, and no other drawn case may be given up."""
    is_loop = all(isinstance(fault, Crash) and fault.replica is not None for fault in case.faults)
    if not is_loop or settings_of(case).restart_rules < 2:
        return 0
    lost: dict[tuple[int, int], set[int]] = {}  # incarnations, by the highest step and the replica
    highest = 0
    for entry in entries:
        if entry[0] == "head" and entry[7] and entry[7]["outcome"] == "committed":
            highest = max(highest, entry[7]["step_after"])
        elif entry[0] == "crash" and entry[3]:
            lost.setdefault((highest, entry[2]), set()).add(entry[3])
    return max(map(len, lost.values()), default=0)


def _events(entries: list[Any]) -> Counter[str]:
    """Count a log's notable events, such as restarts, by name. They show what the fuzzing has covered."""
    counts: Counter[str] = Counter()
    for entry in entries:
        if (name := EVENTS.get(entry[0])) is not None:
            counts[name] += 1
        elif entry[0] == "head":
            if entry[7] is not None:
                counts[f"rounds {entry[7]['outcome']}"] += 1
            if entry[9]:
                counts["rollbacks"] += 1
        elif entry[0] == "register" and entry[3] > 1:
            counts["lives after a restart"] += 1
    return counts


EVENTS = {
    "installed": "shards installed",
    "reused": "gradients reused",
    "dropped": "rounds dropped by a rank",
    "checkpoint": "checkpoints",
    "fenced": "requests fenced",
    "shrunk": "shrunk lives",
    "grows": "lives told to grow",
}


@contextmanager
def _deadline(seconds: float) -> Iterator[None]:
    """Raise TooSlow in the ``with`` block once it has used ``seconds`` of CPU time.

    CPU time does not depend on the machine's load. A signal raises the exception, because a bug may loop
    anywhere. The signal repeats, because Python ignores an exception inside a garbage collector callback.
    """

    def up(number: int, frame: object) -> None:
        raise TooSlow

    def report_others(ignored: sys.UnraisableHookArgs) -> None:
        if ignored.exc_type is not TooSlow:
            report(ignored)

    try:
        before = signal.signal(signal.SIGPROF, up)
    except ValueError, AttributeError:  # not in the main thread, or not on this system: no deadline
        yield
        return
    report, sys.unraisablehook = sys.unraisablehook, report_others
    signal.setitimer(signal.ITIMER_PROF, seconds, AGAIN_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0.0)
        signal.signal(signal.SIGPROF, before)
        sys.unraisablehook = report


@contextmanager
def many() -> Iterator[Any]:
    """Tune garbage collection for many short runs: freeze existing objects, and collect only every few cases.
    Call the yielded function after each case."""
    enabled, done = gc.isenabled(), 0
    gc.collect()
    gc.freeze()
    gc.disable()

    def count() -> None:
        nonlocal done
        done += 1
        if done % COLLECT_EVERY == 0:
            gc.collect()

    try:
        yield count
    finally:
        gc.unfreeze()
        if enabled:
            gc.enable()
