"""Everyday events of a cluster, in random order, on a job of real processes.

    unshare -mn python -m benchmarks.cluster.soak --minutes 60 --folder soak      # needs root and an etcd

Three replicas of two nodes each and one spare train a small model without torch, with the default timeouts.
All traffic stays on the loopback of the namespace. Prints the longest stall of the job for each event, and
fails if an event ends otherwise than it should, a step is lost, or ``fthsdp check`` finds a violation.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from ftruntime.stores.query import Unreachable
from ftruntime.wire import Endpoint
from tests.ftruntime.driver.launched import SCRIPT, Launched
from tests.ftruntime.stores.etcd import Etcd
from tests.processes import FTHSDP

REPLICAS, RANKS, SPARES = 3, 2, 1
STEP_S, HANG_S = 0.5, 40
LAUNCHER = "127.0.0.1:29650"


class Soak:
    """The job, and a method for each event that returns when all replicas train again."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.random, self.folder, self.hosts = random.Random(seed), folder, folder / "hosts"
        self.etcd = Etcd(folder)
        self.name_store()
        subprocess.run(["mount", "--bind", self.hosts, "/etc/hosts"], check=True)
        self.store = f"etcd://store:{self.etcd.endpoints[0].port}"
        self.job = Launched(folder, self.store, FTHSDP_HANG_SECONDS=str(HANG_S))
        self.job.patience_s = 300

    def events(self) -> dict[str, Callable[[], None]]:
        refuses, etcd = self.store_refuses, self.etcd
        return {
            "a rank with a forked child is killed": partial(self.rank_fails, "fork"),
            "a script fails, with brackets in its error": self.script_fails,
            "the training thread hangs": partial(self.rank_fails, "hang_training"),
            "the control thread hangs": partial(self.rank_fails, "hang_control"),
            "a copying thread hangs": partial(self.rank_fails, "hang_copying"),
            "all threads of a rank hang": partial(self.rank_fails, "hang_interpreter"),
            "a replica is 25 s slower for two steps": self.slow_replica,
            "a node dies and is replaced": partial(self.node_leaves, "kill"),
            "a node is given notice": partial(self.node_leaves, "terminate"),
            "the launcher is killed and restarted": self.launcher_dies,
            "the job is given notice and restarted": self.job_restarts,
            "etcd is full for 12 s": partial(refuses, etcd.set_full, "database space exceeded"),
            "etcd denies access for 12 s": partial(refuses, etcd.set_authentication, "user name is empty"),
            "etcd refuses large requests for 12 s": partial(refuses, etcd.set_small_requests, "is too large"),
            "etcd restarts at another address": self.store_moves,
            "the job is started twice": self.second_start,
            "a wrong token or job name": self.wrong_credentials,
        }

    def name_store(self) -> None:
        self.hosts.write_text(f"127.0.0.1 localhost\n{self.etcd.endpoints[0].host} store\n")

    def start_launcher(self) -> None:
        self.launcher = self.job.fthsdp(
            "launch", "--replicas", REPLICAS, "--ranks", RANKS, "--ranks-per-node", 1, "--interface", "lo",
            "--store", self.store, "--folder", self.folder, "--history", "--tries", 0,
        )  # fmt: skip

    def start_node(self) -> None:
        self.job.fthsdp("node", LAUNCHER, *SCRIPT, "--step-seconds", STEP_S, "--checkpoint-every", 200)

    def start(self) -> None:
        self.start_launcher()
        for _ in range(REPLICAS * RANKS + SPARES):
            self.start_node()
        self.job.all_train()

    def stop(self) -> None:
        self.launcher.terminate()
        for process in self.job.processes:
            self.job.exit_status(process)

    def draw_rank(self) -> tuple[int, int]:
        return self.random.randrange(REPLICAS), self.random.randrange(RANKS)

    @contextlib.contextmanager
    def without_restarts(self, expected: str = "") -> Iterator[None]:
        """Wrap an event that all processes must survive, and that must put ``expected`` on standard error."""
        before, length = self.job.incarnations, len(self.job.output)
        yield
        self.job.all_train(4)
        assert self.job.incarnations == before and expected in self.job.output[length:]

    def rank_fails(self, event: str) -> None:
        replica, position = self.draw_rank()
        with self.job.restarting(replica):
            (self.folder / f"{event}-{replica}-{position}").touch()

    def script_fails(self) -> None:
        self.rank_fails("error")
        assert self.job.exit_status(self.job.fthsdp("status", self.folder)) == 0
        assert "\x1b]" not in self.job.output

    def slow_replica(self) -> None:
        replica, position = self.draw_rank()
        request = self.folder / f"delay-{replica}-{position}"
        self.job.note("fault", kind="slow", replica=replica)
        for _ in range(2):
            request.touch()
            self.job.until(lambda: not request.exists())
        self.job.sleep(25)
        self.job.all_train()
        self.job.note("heal", kind="slow", replica=replica)

    def node_leaves(self, method: str) -> None:
        replica, position = self.draw_rank()
        with self.job.restarting(replica):
            getattr(self.job.rank(replica, position).parent(), method)()
        self.start_node()

    def launcher_dies(self) -> None:
        with self.without_restarts("has joined the launcher"):
            self.launcher.kill()
            self.start_launcher()
            self.job.sleep(25)

    def job_restarts(self) -> None:
        self.stop()
        self.start()

    def store_refuses(self, switch: Callable[[bool], None], reason: str) -> None:
        with self.without_restarts(reason):
            self.job.note("fault", kind="store_away")
            switch(True)
            self.job.sleep(12)
            try:
                assert self.job.status()["status"] == "stalled"
            except Unreachable as refusal:
                assert reason in str(refusal)
            switch(False)
            self.job.note("heal", kind="store_away")

    def store_moves(self) -> None:
        with self.without_restarts():
            self.job.note("fault", kind="store_away")
            self.etcd.kill()
            self.etcd.endpoints[0] = Endpoint(
                f"127.0.2.{self.random.randrange(1, 255)}", self.etcd.endpoints[0].port
            )
            self.name_store()
            self.etcd.start()
            self.job.note("heal", kind="store_away")

    def second_start(self, expected: str = "runs already", **variables: str) -> None:
        with self.without_restarts(expected):
            arguments = ["launch", "--store", self.store, "--folder", self.folder / "second", *SCRIPT]
            assert self.job.exit_status(self.job.fthsdp(*arguments, **variables)) == 2

    def wrong_credentials(self) -> None:
        self.second_start("FTHSDP_TOKEN", FTHSDP_TOKEN="the token of another job")
        with self.without_restarts("it serves job 'job', not 'llama'"):
            assert self.job.exit_status(self.job.fthsdp("node", LAUNCHER, "--job", "llama", *SCRIPT)) == 2


def play(soak: Soak, seconds: float) -> dict[str, list[float]]:
    """For each event, the longest time between two steps while it lasted, less one step."""
    events, stalls, deck = soak.events(), defaultdict(list), []
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        deck = deck or soak.random.sample(list(events), len(events))
        name, first = deck.pop(), len(soak.job.commit_times) - 1
        print(f"{time.monotonic() - began:6.0f} s: {name}", end="", file=sys.stderr, flush=True)
        events[name]()
        soak.job.all_train(soak.random.randrange(4, 20))
        stalls[name].append(max(b - a for a, b in itertools.pairwise(soak.job.commit_times[first:])) - STEP_S)
        print(f": {stalls[name][-1]:.1f} s", file=sys.stderr, flush=True)
    return {name: stalls[name] for name in events if name in stalls}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, default=Path("soak"))
    options = parser.parse_args()
    if any(
        os.path.samefile(f"/proc/self/ns/{kind}", f"/proc/{os.getppid()}/ns/{kind}")
        for kind in ("mnt", "net")
    ):
        parser.error("it replaces /etc/hosts: start it with unshare -mn")
    if options.folder.exists():
        parser.error(f"{options.folder} exists: name another --folder")
    options.folder.mkdir(parents=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    soak = Soak(options.folder.absolute(), options.seed)
    with contextlib.closing(soak.etcd), contextlib.closing(soak.job):
        soak.start()
        stalls = play(soak, 60 * options.minutes)
        soak.job.close()
        print("| event | times | longest stall, s |\n|---|---|---|")
        for name, seconds in stalls.items():
            print(f"| {name} | {len(seconds)} | {max(seconds):.1f} |")
        lost = sum(before - after for before, after in soak.job.rollbacks)
        print(f"\n{sum(map(len, stalls.values()))} events, {soak.job.step} steps, {lost} lost", flush=True)
        return subprocess.run([*FTHSDP, "check", soak.folder], check=False).returncode or int(lost > 0)


if __name__ == "__main__":
    sys.exit(main())
