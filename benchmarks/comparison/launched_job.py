"""Measures for ``real_sizes.py`` how long a killed replica of a launched job takes to train again."""

import json
import secrets
import sys
import time
from collections.abc import Sequence

from ftruntime.launch.ranks.parent_death import bound
from tests.conformance.compared_jobs import Entry, Job, Shape

VICTIM = 1
PATIENCE_S = 200.0


class Launched(Job):
    """A job under ``fthsdp launch``. Its ``script`` gets the folder for its reports as the last argument."""

    def __init__(self, shape: Shape, script: Sequence[object]) -> None:
        super().__init__(shape)
        self.processes.variables |= {
            "FTHSDP_TOKEN": secrets.token_hex(16),
            "FTHSDP_LOG": str(self.folder / "log.json"),
            "FTHSDP_NOTICE_SECONDS": "0",
        }
        options = ["--replicas", shape.replicas, "--folder", self.folder / "run"]
        words = ["launch", *options, "--", *script, self.folder]
        self.processes.start(*bound([sys.executable, "-m", "fthsdp", *map(str, words)]))

    def phases(self) -> dict[str, float]:
        """Return the phases of the newest start, from the job's log."""
        lines = (self.folder / "log.json").read_text().splitlines()
        return dict(json.loads(next(line for line in reversed(lines) if "first-gradient" in line))["phases"])

    def start(self, replica: int) -> None:
        """Do nothing, because the launcher starts all replicas."""

    def pid(self, replica: int) -> int:
        return int(self.entries(replica)[-1][4])

    def server(self) -> int:
        return self.processes.processes[0].pid

    def turn(self) -> None:
        time.sleep(0.05)


def one_return(job: Launched, steps_before: int) -> dict[str, float]:
    """Kill a replica, and return the seconds until its first gradient, and those of each phase."""
    job.whole(steps_before, PATIENCE_S)
    killed = job.kill(VICTIM)
    job.wait(0.05)
    before = len(job.entries(VICTIM))

    def since(what: str, members: int) -> list[Entry]:
        return [entry for entry in job.entries(VICTIM)[before:] if (entry[1], entry[3]) == (what, members)]

    job.until(lambda: bool(since("commit", job.shape.replicas)), PATIENCE_S, "the return")
    return {"first gradient": since("gradient", 0)[0][0] - killed, **job.phases()}
