"""Replays a schedule of the regressions without its safeguard: ``python -m
tests.ftruntime.protocol.regressions.rules FILE``.

It needs a process of its own, because a mutant is applied before the protocol is imported.
"""

import json
import sys
import tomllib
from pathlib import Path

from tests.tools.mutants.bend import bend
from tests.tools.mutants.table import bent_sources, mutants

OWN = mutants(str(Path(__file__).with_name("mutants.toml").resolve()))
MUTANTS = {mutant.name: mutant for mutant in (*mutants(), *OWN)}


def violations(path: Path) -> dict[str, list[str]]:
    """The kinds of violations under the schedule's mutant: with its faults, and in a job without any."""
    bend(bent_sources(MUTANTS[tomllib.loads(path.read_text(encoding="utf-8"))["mutant"]]))
    from tests.tools.regressions import Player, read, violations_without

    schedule = read(path)
    disturbed = violations_without(schedule, Player(schedule.config))
    calm = Player(schedule.config)
    for replica in range(schedule.config.replicas):
        calm.world.start(replica)
    calm.finish()
    return {
        "disturbed": [violation.kind for violation in disturbed],
        "undisturbed": [violation.kind for violation in calm.watcher.found],
    }


if __name__ == "__main__":
    print(json.dumps(violations(Path(sys.argv[1]))))
