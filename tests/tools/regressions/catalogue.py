"""Reads and replays the regression schedules in ``schedules/`` (see README.md beside this file)."""

import datetime
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from ftruntime.protocol.config import JobConfig, load

from .checks import Violation
from .player import Elsewhere, Player

FOLDER = Path(__file__).parent / "schedules"
SMALL: Final[dict[str, Any]] = {
    "replicas": 2,
    "ranks_per_replica": 1,
    "streams": 2,
    "samples_per_step": 1,
    "scalars": 0,
    "commit_wait": 0,  # a schedule chooses the leader that commits
    "ftar": {"buckets": [1]},
    "catch_up": {"ranges": 2, "outstanding": 1},
}


class Schedule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Holds a regression schedule: its ``steps`` must cause a violation of the kind ``violation`` once
    ``mutant`` has removed ``rule`` from the protocol. ``job`` overrides the default job settings."""

    number: int
    title: str
    date: datetime.date
    cause: str
    rule: str
    mutant: str
    violation: str
    replay: str
    steps: str
    job: dict[str, Any] = {}

    @property
    def config(self) -> JobConfig:
        return load(SMALL | self.job)

    @property
    def lines(self) -> list[str]:
        """The steps without comments and empty lines."""
        bare = [line.partition("#")[0].strip() for line in self.steps.splitlines()]
        return [line for line in bare if line]


def read(path: Path) -> Schedule:
    return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8")), Schedule)


def files() -> list[Path]:
    return sorted(FOLDER.glob("*.toml"))


def replay(schedule: Schedule) -> list[Violation]:
    """Replay ``schedule`` on the unmodified protocol, and return its violations. Raises AssertionError if the
    job is not in a state that the schedule expects."""
    player = Player(schedule.config)
    for line in schedule.lines:
        player.play(line)
    player.finish()
    return player.watcher.found


def violations_without(schedule: Schedule, player: Player) -> list[Violation]:
    """Replay ``schedule`` as far as it can be followed, and return the violations. The caller must have
    applied the mutant that removes the schedule's rule from the protocol."""
    try:
        with suppress(Elsewhere):
            for line in schedule.lines:
                player.play(line)
        player.finish()
    except AssertionError as error:
        player.watcher.report("assertion", str(error))
    return player.watcher.found
