"""Measures what a job loses when one cause reaches all of its replicas at once.

    python -m benchmarks.cluster.common_causes --torchft-python PATH --write   writes common_causes.md
    python -m benchmarks.cluster.common_causes exception head-lost             prints only these rows

It exits with status 1 if a job does not finish, blames a host, or loses a step that a process held. The page
explains the two exceptions.
"""

import argparse
import contextlib
import re
import secrets
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.pages import machine
from emulator.virtual.workers.ports import free_port
from ftruntime.launch.nodes.host_records import HostRecords
from tests.conformance.compared_jobs import lighthouse
from tests.processes import FTHSDP, Processes

SCRIPT = Path(__file__).with_name("common_cause_job.py")
HANG_S, TRIES, PATIENCE_S = 20, 3, 400
# By name, what happens and for how many seconds.
CAUSES = {
    "read-errors": ("reads fail for 5 s", 5),
    "read-errors-long": ("reads fail for 30 s", 30),
    "data-stalls": ("the data stalls for 50 s, beyond the hang limit", 50),
    "exception": ("all ranks raise an exception once", 0),
    "one-rank-raises": ("rank 1 of each replica raises one", 0),
    "exit": ("the script calls `sys.exit(3)` once", 0),
    "refusal": ("the loop raises `ConfigError`", 0),
    "kernel-bug": ("one step always raises a CUDA error", 0),
    "sample-hangs": ("one sample always hangs", 0),
    "logs-unread": ("nobody reads the logs for 20 s", 20),
    "nodes-silent": ("the busy nodes' agents are stopped for 20 s", 20),
    "head-lost": ("the launcher's host dies, then SIGTERM", 3),
    "save-hangs": ("SIGTERM while the first writer's disk hangs", 3),
    "sample-crashes": ("one sample always causes SIGSEGV", 0),
    "all-killed": ("all ranks get SIGKILL once", 0),
}
LEAVES_NO_HOLDER = ("sample-crashes", "all-killed")
REPEATED_STEPS = {"kernel-bug": 6}  # its candidate of step 16 is withdrawn, which leaves step 10
MAY_BLAME = "read-errors-long"
BESIDE_TORCHFT = ("read-errors", "exception", "all-killed")
INTRODUCTION = f"""# Causes that reach all replicas

Two replicas of two FSDP ranks run on two nodes with one spare, with `--tries {TRIES}` and
`FTHSDP_HANG_SECONDS={HANG_S}`. The job saves every 10 steps, and the cause begins at step 16. The time runs
from then until the job ends, or commits a new step after the cause. A job that ends is launched again,
after the command that it printed to skip samples or with the bug mended, and must then finish. The CUDA
error is an exception on CPUs; a real GPU's state is not saved after it. With torchft, each replica is one
rank that is restarted at once and loads its own checkpoint.

A read is retried for 16 s. In a longer outage one replica can fail while another outlasts it. The first one's
host then goes behind the spares, as for a broken mount, and the table counts it as blamed. After a second
failure from the same [candidate](../../docs/checkpoints.md#the-last-replica-saves), a job trains its steps
again. The table counts them as lost, although the job saves them before it ends.

Made by `python -m benchmarks.cluster.common_causes --torchft-python PATH --write`,
with {machine()}.

| cause | system | a holder lives | steps lost | the job | after, s | hosts blamed |
|---|---|---|---|---|---|---|
"""


class Outcome(NamedTuple):
    """``status`` is that of the first launch, and ``has_finished`` refers to the last one."""

    steps_lost: int
    status: int
    seconds: float
    hosts_blamed: int
    has_finished: bool


def kill(process: subprocess.Popen[Any]) -> None:
    if process.poll() is None:
        for one in (psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                one.kill()
    process.communicate()


class Trial(Processes):
    """Runs one job under ``cause`` in ``folder``."""

    patience_s = PATIENCE_S

    def __init__(self, cause: str, folder: Path) -> None:
        token = secrets.token_hex(16)
        super().__init__(folder, FTHSDP_TOKEN=token, FTHSDP_HANG_SECONDS=str(HANG_S), GLOO_SOCKET_IFNAME="lo")
        self._cause = cause

    def _launch(self, cause: str, hosts: str, log: Any) -> list[subprocess.Popen[Any]]:
        port = free_port()
        options = (
            f"--ranks 2 --ranks-per-node 2 --interface 127.0.0.1 --port {port} --store-port {free_port()}"
        )
        launcher = self.fthsdp("launch", "--replicas=2", *options.split(), "--tries", TRIES, stderr=log)
        node = (*FTHSDP, "node", f"127.0.0.1:{port}", "--host")
        return [launcher, *(self.start(*node, host, "--", SCRIPT, cause, stderr=log) for host in hosts)]

    def _found(self, pattern: str) -> list[str]:
        return re.findall(pattern, self.output)

    def with_fthsdp(self) -> Outcome:
        cause = self._cause
        reader = self.start("cat", stdin=subprocess.PIPE)
        launcher, *nodes = self._launch(cause, "ABC", reader.stdin)
        self.until((self.folder / "struck").exists)
        busy = [nodes["ABC".index(host)] for host in self._found(r"node (\w)/\S+ runs replica")]
        stopped = {"logs-unread": [reader], "nodes-silent": busy}.get(cause, [])
        _signal(stopped, signal.SIGSTOP)
        if cause == "head-lost":
            kill(launcher)
        time.sleep(CAUSES[cause][1])
        _signal(stopped, signal.SIGCONT)
        _signal({"head-lost": nodes, "save-hangs": [launcher]}.get(cause, []), signal.SIGTERM)
        (self.folder / "over").touch()
        self.until(lambda: all(one.poll() is not None for one in (launcher, *nodes)))
        status, ended_at = launcher.returncode, time.time()
        records = HostRecords(self.folder / "run").all.values()
        blamed = sum(bool(record.failures or record.suspect or record.excluded_by) for record in records)
        if status:
            is_of_data = cause.startswith("sample")
            for command in self._found(r"`fthsdp (tell \S+ skip \d+)`") if is_of_data else ():
                self.fthsdp(*shlex.split(command)).wait()
            launcher = self._launch(cause if is_of_data else "none", "AB", reader.stdin)[0]
        return self._outcome(status, ended_at, blamed, launcher.wait(PATIENCE_S) == 0)

    def with_torchft(self, python: str) -> Outcome:
        server, address = lighthouse(python, 2, 0)
        self.processes.append(server)
        again = ("sh", "-c", 'until "$@"; do :; done', "sh")
        ranks = [self.start(*again, python, SCRIPT, self._cause, replica, address) for replica in (0, 1)]
        self.until((self.folder / "struck").exists)
        time.sleep(CAUSES[self._cause][1])
        (self.folder / "over").touch()
        self.until(lambda: any(rank.poll() == 0 for rank in ranks))
        return self._outcome(0, time.time(), 0, True)

    def _outcome(self, status: int, ended_at: float, blamed: int, has_finished: bool) -> Outcome:
        lines = map(str.split, (self.folder / "steps").read_text().splitlines())
        steps = [(int(step), float(at)) for step, at in lines]
        began_at, over_at = ((self.folder / name).stat().st_mtime for name in ("struck", "over"))
        highest = max(step for step, at in steps if at <= over_at)
        if not status:
            ended_at = next((at for step, at in steps if step > highest), ended_at)
        lost = max(before + 1 - after for (before, _), (after, _) in pairwise(steps))
        return Outcome(lost, status, ended_at - began_at, blamed, has_finished)


def _signal(processes: Sequence[subprocess.Popen[Any]], number: int) -> None:
    for process in processes:
        process.send_signal(number)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("causes", nargs="*", default=list(CAUSES), help=", ".join(CAUSES))
    parser.add_argument("--torchft-python", metavar="PATH", help="an interpreter that has torchft")
    parser.add_argument("--write", action="store_true", help="write the page")
    options = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="common-causes-"))
    print(f"the jobs' output is in {root}", flush=True)
    rows = []
    has_failed = False
    for cause in options.causes:
        is_held = cause not in LEAVES_NO_HOLDER
        for system in (
            ("fthsdp", "torchft") if options.torchft_python and cause in BESIDE_TORCHFT else ("fthsdp",)
        ):
            (folder := root / f"{cause}-{system}").mkdir()
            with Trial(cause, folder) as trial:
                found = (
                    trial.with_fthsdp() if system == "fthsdp" else trial.with_torchft(options.torchft_python)
                )
            if system == "fthsdp":
                has_failed |= not found.has_finished or found.hosts_blamed > (cause == MAY_BLAME)
                has_failed |= is_held and found.steps_lost > REPEATED_STEPS.get(cause, 0)
            fate = ("ends" if found.status else "trains") + (
                "" if found.has_finished else ", and fails again"
            )
            cells = (
                CAUSES[cause][0],
                system,
                "yes" if is_held else "no",
                found.steps_lost,
                fate,
                round(found.seconds),
            )
            rows.append(
                f"| {' | '.join(map(str, cells))} | {found.hosts_blamed if system == 'fthsdp' else ''} |\n"
            )
            print(rows[-1], end="", flush=True)
    if options.write:
        Path(__file__).with_suffix(".md").write_text(INTRODUCTION + "".join(rows))
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
