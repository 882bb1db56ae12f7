"""Runs against real time whose network fails: nftables drops and resets packets, in a namespace."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from .real_run import SPEED, RealRun

pytestmark = pytest.mark.slow

LEASE_S = 90.0
MANY = 5_000


class Network:
    """A network namespace with nothing but loopback, and a table of nftables for what goes wrong in it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self("ip", "link", "set", "lo", "up")
        self("nft", "add table inet faults")
        self("nft", "add chain inet faults input { type filter hook input priority 0; }")

    def __call__(self, *words: str) -> str:
        command = ["ip", "netns", "exec", self.name, *words]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=20).stdout

    def ports(self, pid: int) -> set[tuple[int, int]]:
        """(own port, other port) of each connection of a process."""
        found = set()
        for line in self("ss", "-Htnp", "state", "established").splitlines():
            if f"pid={pid}," in line:
                own, other = re.findall(r":(\d+)\s", line)[:2]
                found.add((int(own), int(other)))
        return found

    def between(self, one: int, other: int) -> set[tuple[int, int]]:
        """Connections of two processes with each other, as the first has them."""
        back = {(b, a) for a, b in self.ports(other)}
        return self.ports(one) & back

    def fail(self, connections: set[tuple[int, int]], verdict: str) -> None:
        """``verdict`` for all packets of ``connections``, in both directions, but for resets."""
        for one, other in connections:
            for source, target in ((one, other), (other, one)):
                packets = f"tcp sport {source} tcp dport {target} tcp flags & rst == 0"
                self("nft", f"add rule inet faults input {packets} {verdict}")

    def heal(self) -> None:
        self("nft", "flush chain inet faults input")


@pytest.fixture
def network() -> Iterator[Network]:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft", "ss"))):
        pytest.skip("network namespaces and their faults need root, iproute2 and nftables")
    name = f"fthsdp-wall-{os.getpid()}"
    try:
        subprocess.run(["ip", "netns", "add", name], check=True, capture_output=True, timeout=20)
    except (subprocess.SubprocessError, OSError) as error:
        pytest.skip(f"this machine makes no network namespaces: {error}")
    try:
        try:
            made = Network(name)
        except subprocess.CalledProcessError as error:
            pytest.skip(f"nftables does not work in a namespace here: {error.stderr}")
        yield made
    finally:
        subprocess.run(["ip", "netns", "del", name], capture_output=True, timeout=20)


@pytest.mark.real_time
def test_a_worker_that_is_cut_off_is_left_out_and_catches_up(tmp_path: Path, network: Network) -> None:
    """Its packets are dropped for longer than its lease, and pass again."""
    with RealRun(tmp_path, MANY, namespace=network.name) as run:
        run.runs_until(lambda: run.steps >= 3)
        worker = run.workers()[2]
        cut = set(worker["replicas"])
        network.fail(network.ports(worker["pid"]), "drop")
        since, steps = run.entries()[-1][1], run.steps
        run.runs_until(lambda: run.steps >= steps + 3)
        run.runs_until(lambda: run.entries()[-1][1] > since + 2 * LEASE_S)
        network.heal()
        run.runs_until(lambda: run.count("installed", lambda entry: entry[2] in cut and entry[1] > since) > 0)
        found = run.stop()
    assert found["faults_by_kind"]["partition"] == 1


def test_a_worker_whose_connections_are_reset_is_replaced(tmp_path: Path, network: Network) -> None:
    """With the hub's among them it can do nothing any more."""
    with RealRun(tmp_path, MANY, namespace=network.name) as run:
        run.runs_until(lambda: run.steps >= 3)
        worker = run.workers()[2]
        lost = set(worker["replicas"])
        network.fail(network.ports(worker["pid"]), "reject with tcp reset")
        run.runs_until(lambda: 4 in run.workers())
        network.heal()
        run.runs_until(lambda: run.count("installed", lambda entry: entry[2] in lost) > 0)
        found = run.stop()
    assert found["faults_by_kind"]["crash"] == 2 * len(lost), "two ranks of each"


def test_two_live_workers_connect_again_when_the_network_reset_them(tmp_path: Path, network: Network) -> None:
    with RealRun(tmp_path, MANY, namespace=network.name) as run:
        run.runs_until(lambda: run.steps >= 3)
        pids = [run.workers()[number]["pid"] for number in (2, 3)]
        before = network.between(*pids)
        assert before, "they have a connection"
        network.fail(before, "reject with tcp reset")
        run.runs_until(lambda: network.between(*pids) and not network.between(*pids) & before)
        network.heal()
        time.sleep(2 * LEASE_S / SPEED)
        run.stop(more=5)
    assert [run.last_workers[number]["pid"] for number in (2, 3)] == pids, "nobody was replaced"
