"""Keeps the faults and recoveries of a dry run in its folder, and draws its chart from what is stored."""

import contextlib
from pathlib import Path
from typing import Final, Literal

import msgspec

from ftruntime.observe._step_chart import step_chart
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.store import Cas
from ftruntime.stores import DamagedLog, history_of

EVENTS: Final = "lives/story"  # Only the launch that writes it reads it.


class Injected(msgspec.Struct, frozen=True):
    """What the rank at which a fault begins leaves in its file. ``step`` is that rank's own."""

    rank: int
    point: str
    step: int


class Event(msgspec.Struct, frozen=True):
    """A fault or a recovery of ``replicas``, so many ``seconds`` after the job's start.

    name:  the fault's kind and point, as a schedule has them
    """

    seconds: float
    step: int
    kind: Literal["fault", "recovery"]
    text: str
    replicas: list[int]
    name: str = ""

    @property
    def words(self) -> str:
        return f"step {self.step}  {self.kind}: {self.text}"


def timed(seconds: float, text: str) -> str:
    return f"{seconds:4.0f} s  {text}"


def read_events(folder: Path) -> list[Event]:
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.Decoder(Event).decode_lines((folder / EVENTS).read_bytes())
    return []


def event_lines(folder: Path) -> list[str]:
    """Return the report's line for each fault and recovery."""
    events = read_events(folder)
    return [timed(e.seconds, f"{e.words} ({e.name})" if e.name else e.words) for e in events]


def chart(folder: Path, replicas: int) -> list[str]:
    """Return the chart of the steps that the job's final state contains."""
    trained: dict[int, set[int]] = {}
    end = 0
    with contextlib.suppress(OSError, DamagedLog, ConfigError):  # the job has failed, and says so itself
        for logged in history_of(folder / "store"):
            if isinstance(logged.request, Cas):
                commit = logged.request.head.end
                end = commit.step
                if commit.contributors:
                    trained[end - 1] = {member.replica for member in commit.contributors}
    faults = [(event.step, event.replicas) for event in read_events(folder) if event.kind == "fault"]
    return step_chart(replicas, {step: who for step, who in trained.items() if step < end}, faults)
