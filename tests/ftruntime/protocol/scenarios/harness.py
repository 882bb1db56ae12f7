"""Plays scenario files. ``tests/tools/regressions/player.py`` lists the commands; these add the transcript:

job KEY=VALUE ...     the first command: the settings (``catch_up.mode=zeros``) that differ from ``SMALL``
log all|heads|none    how much of what happens is shown
show WHAT             head, holds, ledger, records, leases, chain, penalties or links
until see WORDS       runs until a line with these words is logged, shown or not
"""

import json
from contextlib import suppress
from typing import Any

from ftruntime.protocol.config import JobConfig, load
from tests.tools.regressions.player import Elsewhere, Player

from . import show
from .script import Block
from .traced import TracedWorld

SMALL = {
    "ranks_per_replica": 1,
    "scalars": 0,
    "commit_wait": 0,  # a scenario chooses the leader that commits
    "samples_per_step": 4,
    "max_stream_lag": 16,
    "ftar": {"buckets": [64, 64], "chunk_bytes": 32, "slots": 4},
}


class Harness:
    """One scenario: ``run`` takes block after block."""

    def __init__(self) -> None:
        self._player: TracedPlayer | None = None

    def run(self, block: Block) -> list[str]:
        """Carry the commands out, and return the lines that they show. Raises ValueError with the line."""
        shown: list[str] = []
        for number, command in enumerate(block.commands, block.line):
            try:
                if self._player is None:
                    self._player = TracedPlayer(_config(*command.split()), TracedWorld)
                else:
                    self._player.trace(command, shown)
            except (ValueError, Elsewhere) as error:
                raise ValueError("\n".join([f"line {number}: {command}: {error}", *shown])) from error
        return shown


class TracedPlayer(Player):
    """A player with the commands that concern the transcript."""

    world: TracedWorld

    def trace(self, command: str, shown: list[str]) -> None:
        """Play ``command``, and add what it shows to ``shown``. Raises ValueError for a violation."""
        self.world.lines, self.world.seen = shown, []
        self.play(command)
        while self.watcher.found:
            kind, text = self.watcher.found.pop()
            if kind != "lost step" or not self.world.parted:  # a holder that nobody reaches may be given up
                raise ValueError(f"{kind}: {text}")

    def do_log(self, level: str) -> None:
        if level not in ("all", "heads", "none"):
            raise ValueError(f"no such level: {level}")
        self.world.level = level

    def do_show(self, what: str) -> None:
        if what not in show.SHOWS:
            raise ValueError(f"nothing to show of: {what}")
        self.world.lines += show.SHOWS[what](self.world)

    def found(self, *words: str) -> tuple[str, ...]:
        if words[0] != "see":
            return super().found(*words)
        return words if any(" ".join(words[1:]) in line for line in self.world.seen) else ("no such line",)


def _config(command: str, *pairs: str) -> JobConfig:
    if command != "job":
        raise ValueError("a scenario begins with: job replicas=R ...")
    values: dict[str, Any] = json.loads(json.dumps(SMALL))
    for pair in pairs:
        key, _, value = pair.partition("=")
        *path, last = key.replace("ranks", "ranks_per_replica").split(".")
        place = values
        for part in path:
            place = place.setdefault(part, {})
        place[last] = value
        with suppress(ValueError):
            place[last] = json.loads(value)
    return load({"streams": values["replicas"]} | values)
