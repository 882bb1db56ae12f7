"""Runs the real launcher with thousands of stand-in nodes, and prints what each phase costs (fleet.md).

    python -m benchmarks.scale.fleet [--replicas 12] [--ranks 8192]

The nodes are sockets of this process on loopback. They speak the launcher's protocol, and start no ranks.
The exit status is 1 if a phase does not end, or if the restarted launcher ends a rank.
"""

import argparse
import contextlib
import gc
import os
import random
import secrets
import socket
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from benchmarks.pages import markdown
from ftruntime.health.heartbeat import Condition, Vitals
from ftruntime.health.step_count import StepCount
from ftruntime.launch.hosts import Assignment, RankExit
from ftruntime.launch.nodes import node_messages as m
from ftruntime.launch.ranks.parent_death import bound
from ftruntime.system.file_limit import raise_file_limit
from ftruntime.wire import Connection, Dial, Endpoint, Frame, Loop, PeerIdentity, connection, decoder

RANKS_A_NODE: Final = 8
SPARES: Final = 8
DIALS: Final = 128  # at a time, because one process answers for all nodes
GROUPS: Final = 1000  # of nodes, which take turns to report within each second
PHASE_S: Final = 150.0
DECODE: Final = decoder(m.NodeOrder, m.CopyCaches, m.JobOver)
COLUMNS: Final = ["phase", "seconds", "launcher's share of a core", "µs a report", "nodes stopped"]


class Node:
    """Follows the launcher's orders at once. As at a real node, each report shows a new advance."""

    def __init__(self, fleet: Fleet, number: int) -> None:
        self._fleet = fleet
        self._name = f"gpu-{number}/1/a"
        self._exits: tuple[RankExit, ...] = ()
        self.link: Connection | None = None
        self.work: Assignment | None = None
        self.pids: dict[int, int] = {}
        self.is_silent = False

    def connected(self, link: Connection) -> None:
        self.link = link
        link.on_message, link.on_lost = self._follow, self.disconnected
        self.report()

    def disconnected(self, reason: str) -> None:
        self.link = None
        if not self.is_silent:
            self._fleet.loop.after(m.HEARTBEAT_S, partial(self._fleet.dial, self))

    def report(self) -> None:
        fleet = self._fleet
        if self.link is not None and not self.is_silent:
            fleet.reports += 1
            state = self._name, fleet.at, self.work, self.pids, self._exits, False, True
            self.link.send(Frame(m.NodeReport(*state, steps=fleet.steps, vitals=fleet.vitals)))

    def end(self, positions: list[int]) -> None:
        for position in positions:
            del self.pids[position]
            self._exits += (RankExit(position, -9, ""),)
            self.report()

    def _follow(self, order: object, payload: object) -> None:
        if not isinstance(order, m.NodeOrder) or self.is_silent:
            return
        if self.pids and (order.action != "run" or order.assignment != self.work):
            self._fleet.stopped += 1
            self.end(list(self.pids))
        if order.assignment != self.work:
            self.work, self._exits = order.assignment, ()
            self.pids = {position: 10**7 + position for position in self.work.positions} if self.work else {}
            self.report()


class Fleet:
    """Holds the nodes of a job and its launcher."""

    def __init__(self, replicas: int, ranks: int, folder: Path) -> None:
        self.loop = Loop()
        self.at = Endpoint("127.0.0.1", free_ports())
        self.needed = replicas * ranks // RANKS_A_NODE
        self.nodes = [Node(self, number) for number in range(self.needed + SPARES)]
        self.reports = self.stopped = self._dialling = 0
        self.steps = StepCount(has_trainer=True)
        self.vitals = Vitals(Condition.IDLE)
        self.rows: list[list[str]] = []
        self._token = secrets.token_hex(16)
        self._waiting = deque[Node]()
        self._log = folder / "output.txt"
        self._command = [sys.executable, "-m", "fthsdp", "launch", f"--folder={folder / 'run'}"]
        self._command += [f"--replicas={replicas}", f"--ranks={ranks}", f"--ranks-per-node={RANKS_A_NODE}"]
        self._command += [f"--interface={self.at.host}", f"--port={self.at.port}"]

    def start_launcher(self) -> None:
        with self._log.open("ab") as log:
            variables = os.environ | {"FTHSDP_TOKEN": self._token}
            self.launcher = psutil.Popen(bound(self._command), env=variables, stdout=log, stderr=log)
        while self.launcher.poll() is None:
            if any(each.laddr.port == self.at.port for each in self.launcher.net_connections()):
                return
            time.sleep(0.5)
        sys.exit(self._log.read_text())

    def kill_launcher(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            children = self.launcher.children(recursive=True)
            self.launcher.kill()
            psutil.wait_procs([self.launcher, *children], 5)

    def start_nodes(self) -> None:
        for group in range(GROUPS):
            self.loop.after(group / GROUPS, partial(self._beat, group))
        self.dial(*self.nodes)

    def _beat(self, group: int) -> None:
        self.loop.after(m.HEARTBEAT_S, partial(self._beat, group))
        if group == 0:
            self.vitals = self.vitals._replace(advances=self.reports)
        for node in self.nodes[group::GROUPS]:
            node.report()

    def dial(self, *nodes: Node) -> None:
        def ended(then: Callable[[object], None], result: object, *who: object) -> None:
            self._dialling -= 1
            then(result)
            self.loop.soon(self.dial)

        self._waiting += nodes
        while self._waiting and self._dialling < DIALS:
            self._dialling += 1
            node = self._waiting.popleft()
            outcomes = partial(ended, node.connected), partial(ended, node.disconnected)
            Dial(self.loop, self.at, self._token.encode(), PeerIdentity("node", "job"), DECODE, *outcomes)

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.pids and node.link and not node.is_silent]

    def is_whole(self) -> bool:
        return len(self.running()) == self.needed

    def has_replaced(self, work: Assignment) -> bool:
        lives = {node.work.life for node in self.running() if node.work.replica == work.replica}
        return work.life not in lives and self.is_whole()

    def measure(self, name: str, is_over: Callable[[], bool], least_s: float = 0.25) -> None:
        """Serve the launcher until the phase ``is_over``, and add its row."""
        began_s, cpu_s = time.monotonic(), sum(self.launcher.cpu_times()[:2])
        reports, stopped = self.reports, self.stopped
        self.serve(least_s)
        while not is_over():
            if time.monotonic() > began_s + PHASE_S:
                sys.exit(f"'{name}' has not ended in {PHASE_S:g} s:\n{self._log.read_text()[-2000:]}")
            self.serve(0.25)
        took_s, cpu_s = time.monotonic() - began_s, sum(self.launcher.cpu_times()[:2]) - cpu_s
        each_us = 1e6 * cpu_s / max(1, self.reports - reports)
        figures = f"{took_s:.1f} {cpu_s / took_s:.2f} {each_us:.0f} {self.stopped - stopped:,}".split()
        self.rows.append([name, *figures])
        print(*self.rows[-1], file=sys.stderr)

    def serve(self, seconds: float) -> None:
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            self.loop.turn()


def free_ports() -> int:
    """Return the first of two free ports, which lie below those that the nodes dial from."""
    while True:
        port = random.randrange(20_000, 28_000)
        with socket.socket() as first, socket.socket() as second, contextlib.suppress(OSError):
            first.bind(("127.0.0.1", port))
            second.bind(("127.0.0.1", port + 1))
            return port


def run(fleet: Fleet) -> bool:
    """Measure all phases, and return whether the restarted launcher has kept every rank."""
    fleet.start_nodes()
    fleet.measure("all nodes join", fleet.is_whole)
    fleet.measure("nothing fails", fleet.is_whole, least_s=12)
    victim = fleet.running()[-1]
    victim.end(list(victim.pids)[:1])
    fleet.measure("a rank dies, and its replica restarts", partial(fleet.has_replaced, victim.work))
    victim = fleet.running()[0]
    victim.is_silent = True
    fleet.measure("a host is silent, and is replaced", partial(fleet.has_replaced, victim.work))
    stopped = fleet.stopped
    fleet.kill_launcher()
    fleet.start_launcher()
    fleet.measure("all nodes join a restarted launcher", fleet.is_whole)
    fleet.measure("nothing fails after that", fleet.is_whole, least_s=12)
    return fleet.stopped == stopped


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--replicas", type=int, default=12)
    parser.add_argument("--ranks", type=int, default=8192, help=f"of a replica, {RANKS_A_NODE} to a node")
    options = parser.parse_args()
    raise_file_limit()
    connection.BUFFER = 1024  # only of the stand-ins
    gc.disable()
    with tempfile.TemporaryDirectory() as folder:
        fleet = Fleet(options.replicas, options.ranks, Path(folder))
        fleet.start_launcher()
        try:
            has_kept_all = run(fleet)
            print(f"{fleet.needed:,} hosts; the launcher has {fleet.launcher.memory_info().rss >> 20:,} MiB")
        finally:
            fleet.kill_launcher()
    print(markdown(COLUMNS, fleet.rows))
    sys.exit(0 if has_kept_all else "the restarted launcher has ended healthy ranks")


if __name__ == "__main__":
    main()
