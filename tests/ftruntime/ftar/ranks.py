"""Starts the members of a ring as processes, and collects their reports."""

import functools
import json
import re
import time

from tests.ftruntime.launch.forked_ranks import ForkedRanks
from tests.ftruntime.stores.served import ROOT

BOUND_S = 150


@functools.cache
def forks():
    """Imports torch once for all tests, and ends with this process."""
    return ForkedRanks(ROOT, "tests.ftruntime.ftar.rank")


class Ranks:
    """``count`` processes, and what each of them says."""

    def __init__(self, folder, count, rounds, **options):
        job = {
            "folder": str(folder), "count": count, "rounds": rounds, "dtype": "float32", "slots": 4,
            "chunk_bytes": 1024, "sizes": [4 * 3000, 4 * 5], "patience": 120.0,
            "library": "nixl", "fault": None, **options,
        }  # fmt: skip
        self._outputs = [folder / f"{replica}.out" for replica in range(count)]
        self.processes = []
        for replica, output in enumerate(self._outputs):
            output.touch()
            self.processes.append(forks().start(output, {**job, "replica": replica}))

    def hear(self, replica, key, value=None):
        """The first report of that rank with ``key``, and with ``value`` if one is given."""
        until = time.monotonic() + BOUND_S
        while True:
            running = self.processes[replica].poll() is None
            text = self._outputs[replica].read_text()
            for said in map(json.loads, re.findall(r'\{".*\}', text)):
                if key in said and value in (None, said[key]):
                    return said
            assert running and time.monotonic() < until, f"rank {replica} did not report {key}: {text}"
            time.sleep(0.02)

    def end(self):
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait(BOUND_S)
