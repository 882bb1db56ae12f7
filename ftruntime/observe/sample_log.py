"""Records which samples each step has trained, so that an operator can look them up and have them skipped.

The first two contributors of a step each append one JSON line to ``samples-REPLICA.jsonl`` among the
journals. With two writers, the log survives the loss of one. If all contributors wrote, its size would grow
with the square of the number of replicas.
"""

import contextlib
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.log.rank_files import folder_on_nodes
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Lineage, MemberId, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan
from ftruntime.system.formats import refusal

from .log import Log
from .messages import say
from .observed_event import ObservedEvent

FORMAT: Final = 1
WRITERS: Final = 2
FAILED: Final = "failed"  # in place of the lineage of a step that was not committed


class TrainedStep(msgspec.Struct, frozen=True):
    """One line of the log: ``step`` trained ``ranges`` on the state ``base``, which gave ``lineage``."""

    time: float
    step: Step
    base: Lineage
    lineage: Lineage
    ranges: tuple[SampleRange, ...]
    format: int = FORMAT


class SampleLog:
    """Writes one leader's file of trained samples in ``folder``. An error ends the log, but not the job."""

    def __init__(self, folder: Path, replica: int) -> None:
        self._log: Log | None = None
        try:
            self._log = Log(str(folder / f"samples-{replica}.jsonl"), "json")
        except OSError as error:
            say(f"replica {replica} cannot record which samples it trains: {error}")

    def committed(self, plan: Plan, me: MemberId) -> None:
        """Log the samples of the committed ``plan``, if ``me`` is one of its first two contributors."""
        if self._log is not None and me in plan.contributors[:WRITERS]:
            ranges = sorted(r for owned in plan.ranges for r in owned)
            more = {
                "format": FORMAT,
                "base": plan.base.lineage,
                "lineage": plan.lineage_after,
                "ranges": ranges,
            }
            rank = (me.replica, me.incarnation, 0)
            self._log(ObservedEvent(time.time(), "samples", *rank, plan.round, plan.base.step + 1, more))

    def close(self) -> None:
        if self._log is not None:
            self._log.close()


def log_failed_step(folder: Path, step: Step, ranges: tuple[SampleRange, ...]) -> None:
    """Record the samples of a ``step`` that was never committed, so that they can be skipped too."""
    try:
        with (folder / "samples-failed.jsonl").open("ab") as file:
            file.write(msgspec.json.encode(TrainedStep(time.time(), step, "", FAILED, ranges)) + b"\n")
    except OSError as error:
        say(f"the samples of step {step} cannot be recorded: {error}")


def describe_samples(ranges: tuple[SampleRange, ...]) -> str:
    named = ", ".join(f"{r.start} to {r.start + r.count - 1} of stream {r.stream}" for r in ranges[:4])
    return f"samples {named}" + (f" and {len(ranges) - 4} more ranges" if ranges[4:] else "")


def samples_of_steps(folder: Path, head: Head, first: Step, last: Step) -> list[SampleRange]:
    """Return the samples that the steps ``first`` to ``last`` have trained. Raises ConfigError.

    After a rollback, step ``last`` may have been trained more than once. The result then describes its latest
    commit, and the commits that led to that one.
    """
    steps = {line.lineage: line for line in _lines(folder) if first <= line.step <= last}
    if first == last and (failed := steps.get(FAILED)):  # other replicas may have made the step without them
        ledger = dict(enumerate(head.plan.base.ledger))
        if all(ledger.get(one.stream, math.inf) <= one.start for one in failed.ranges):
            return list(failed.ranges)
    committed = [commit.lineage for commit in head.chain if commit.step == last]
    logged = sorted((line for line in steps.values() if line.step == last), key=lambda line: line.time)
    if not logged and first == last == head.plan.base.step + 1 and head.plan.ranges:
        return [one for owned in head.plan.ranges for one in owned]  # the step that the job is attempting
    elsewhere = folder_on_nodes(folder)
    if not (committed or logged or elsewhere) and last > head.end.step:
        raise ConfigError(
            f"step {last} was never trained, so it has no samples: the job is at {head.end.step}"
        )
    lineage = committed[0] if committed else logged[-1].lineage if logged else ""
    ranges: list[SampleRange] = []
    for step in range(last, first - 1, -1):
        if lineage not in steps and elsewhere:
            raise ConfigError(
                f"the samples of step {step} are recorded on the nodes that ran rank 0 of the first two "
                f"replicas: copy their {elsewhere}/samples-*.jsonl into {folder}"
            )
        if lineage not in steps:
            raise ConfigError(
                f"{folder} has no record of the samples of step {step}: name the steps after it. "
                "FTHSDP_LOG_MB limits how far back the record goes"
            )
        ranges += steps[lineage].ranges
        lineage = steps[lineage].base
    return ranges


def _lines(folder: Path) -> Iterator[TrainedStep]:
    """Yield the entries of all sample logs in ``folder``, skipping lines that a killed writer cut short."""
    for path in folder.glob("samples-*.jsonl*"):
        try:
            with path.open("rb") as file:
                for text in file:
                    with contextlib.suppress(msgspec.DecodeError):
                        line = msgspec.json.decode(text, type=TrainedStep)
                        if why := refusal(line.format, FORMAT):
                            raise ConfigError(f"{path}: {why}")
                        yield line
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
