"""Measures the time from ``kill -9`` of a replica until it trains again, beside torchft in one run.

    python -m benchmarks.comparison.time_to_return --torchft-python PATH      writes time_to_return.md
    python -m benchmarks.comparison.time_to_return --megabytes 1 --trials 1   without torchft; writes no page

Two replicas of one rank take steps of 20 ms. Ours run under the launcher; torchft's is restarted at once.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.pages import machine, write_measured
from emulator.workers.ports import free_port
from ftruntime.launch.ranks.parent_death import bound
from ftruntime.observe.start_phases import PHASES
from tests.conformance.compared_jobs import ENVIRONMENT, Entry, Job, Lost, Shape, TorchFT

HERE = Path(__file__).resolve().parent
IMPORTS = "import os, torch, torch._dynamo; from fthsdp import Trainer; os._exit(0)"
VICTIM = 1
PATIENCE_S = 200.0
WAYS = {"same host": {}, "spare host": {}, "no warm process": {"FTHSDP_PRELOAD": "off"}}


class Launched(Job):
    """A job under the shipped commands. With ``spares``, each kill moves the replica to an unused node.
    Another ``script``, with its arguments, gets the folder for its reports as the last."""

    def __init__(
        self, shape: Shape, variables: dict[str, str], spares: int, script: Sequence[object] = ()
    ) -> None:
        super().__init__(shape)
        self.processes.variables |= {**variables, "FTHSDP_TOKEN": secrets.token_hex(16)}
        self.processes.variables |= {
            "FTHSDP_LOG": str(self.folder / "log.json"),
            "FTHSDP_NOTICE_SECONDS": "0",
        }
        script = script or (HERE / "returning_rank.py", shape.state_bytes, shape.compute_s)
        script = ["--", *script, self.folder]
        launch = ["launch", "--replicas", shape.replicas, "--folder", self.folder / "run"]
        if not spares:
            self._run(*launch, *script)
            return
        port = free_port()
        self._run(
            *launch, "--ranks-per-node", 1, "--interface", "lo", "--port", port, "--store-port", free_port()
        )
        for _ in range(shape.replicas + spares):
            self._run("node", f"127.0.0.1:{port}", *script)

    def _run(self, *words: object) -> None:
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


def one_return(job: Job, steps_before: int = 10) -> dict[str, float]:
    """Kill a replica, and return the seconds until it has committed a step of all, and our phases."""
    job.whole(steps_before, PATIENCE_S)
    killed = job.kill(VICTIM)
    job.wait(0.05)
    before = len(job.entries(VICTIM))

    def since(what: str, members: int) -> list[Entry]:
        return [entry for entry in job.entries(VICTIM)[before:] if (entry[1], entry[3]) == (what, members)]

    job.until(lambda: bool(since("commit", job.shape.replicas)), PATIENCE_S, "the return")
    found = {"first step": since("commit", job.shape.replicas)[0][0] - killed}
    if isinstance(job, Launched):
        found |= {"first gradient": since("gradient", 0)[0][0] - killed, **job.phases()}
    return found


def imports_s() -> float:
    began = time.monotonic()
    subprocess.run([sys.executable, "-c", IMPORTS], check=True, env={**os.environ, **ENVIRONMENT})
    return time.monotonic() - began


def row(name: str, megabytes: int, job: Job, trials: int, cold_s: float) -> str:
    """Return the table's row with the medians of ``trials`` returns."""
    problem = ""
    try:
        with job:
            returns = [one_return(job) for _ in range(trials)]
    except Lost as error:
        print(error, file=sys.stderr)
        problem, returns = str(error).splitlines()[0], [{}]
    medians = {key: statistics.median(one[key] for one in returns) for key in returns[0]}
    if "first gradient" in medians:
        medians["of imports"] = medians["first gradient"] / cold_s
    columns = ("first step", "first gradient", "of imports", *PHASES)
    cells = [f"{medians[key]:.2f}" if key in medians else "" for key in columns]
    cells[0] = problem or cells[0]
    print(line := f"| {megabytes:,} MB | {name} | {' | '.join(cells)} |", flush=True)
    return line


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--torchft-python", metavar="PATH", help="an interpreter that has torchft")
    parser.add_argument("--megabytes", type=int, nargs="+", default=[1, 1000], help="sizes of the state")
    parser.add_argument("--trials", type=int, default=3, help="kills of each small job; a large one gets one")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    options = parser.parse_args()
    cold_s = min(imports_s() for _ in range(2))
    columns = ["state", "replica returns with", "first step", "first gradient", "of imports", *PHASES]
    lines = [f"The imports of a cold start took {cold_s:.2f} s. Times are in seconds.", ""]
    lines += [f"| {' | '.join(columns)} |", "|---|---|" + "--:|" * (len(columns) - 2)]
    print("\n".join(lines), flush=True)
    for megabytes in options.megabytes:
        shape = Shape(replicas=2, compute_s=0.02, state_bytes=megabytes * 10**6, min_replicas=1, rest_s=0.0)
        trials = options.trials if megabytes < 100 else 1
        for way in options.ways:
            job = Launched(shape, WAYS[way], trials if way == "spare host" else 0)
            lines.append(row(f"fthsdp, {way}", megabytes, job, trials, cold_s))
        if options.torchft_python:
            lines.append(row("torchft", megabytes, TorchFT(shape, options.torchft_python), trials, cold_s))
    if options.torchft_python:
        write_measured(Path(__file__).with_suffix(".md"), "\n".join([f"{machine()}.\n", *lines]))


if __name__ == "__main__":
    main()
