"""The consensus stores, each with a server of its own on loopback."""

import contextlib
import os
import random
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import pytest

from conformance._shipped import machine
from conformance.stores import ConsensusStoreConformance, Served
from conformance.stores.member import TOKEN
from ftruntime.launch.ranks.parent_death import bound

HOST: Final = "127.0.0.1"
PORTS: Final = range(20_000, 28_000)  # below those for dialling, which a client could take during a restart
START_S: Final = 60.0


def _free_ports() -> Iterator[int]:
    for port in random.SystemRandom().sample(PORTS, 100):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            probe.close()
            yield port


class _Server:
    """Runs ``command``, and waits until it ``is_up``, which may raise OSError until then."""

    def __init__(self, command: Sequence[str], log: Path, is_up: Callable[[], bool]) -> None:
        self._command = command
        self._log = log
        self._is_up = is_up
        self._start()

    def _start(self) -> None:
        variables = os.environ | {"FTHSDP_TOKEN": TOKEN}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(bound(self._command), env=variables, stdout=log, stderr=log)
        deadline = time.monotonic() + START_S
        while self._process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                if self._is_up():
                    return
            time.sleep(0.02)
        self.close()
        pytest.fail(f"the store has not started: {self._log.read_text(errors='replace')[-2000:]}")

    def restart(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


class TestEmbedded(ConsensusStoreConformance):
    """The launcher's store."""

    capabilities = frozenset({"durable", "relayed", "seats"})

    @pytest.fixture
    def served(self, tmp_path: Path) -> Iterator[Served]:
        port, log = next(_free_ports()), tmp_path / "output.txt"
        command = [sys.executable, "-m", "ftruntime.stores.serve", f"--folder={tmp_path}", f"--port={port}"]
        with contextlib.closing(_Server(command, log, lambda: b"serving" in log.read_bytes())) as server:
            yield Served.at(f"{HOST}:{port}", server.restart)


class TestEtcd(ConsensusStoreConformance):
    """The store in etcd."""

    capabilities = frozenset({"durable", "relayed", "seats"})

    @classmethod
    def lacks(cls) -> str:
        return machine.lacks_module("aetcd", "fthsdp[etcd]") if shutil.which("etcd") else "program etcd"

    @pytest.fixture
    def served(self, tmp_path: Path) -> Iterator[Served]:
        ports = _free_ports()
        port = next(ports)
        clients, peers = f"http://{HOST}:{port}", f"http://{HOST}:{next(ports)}"
        command = [
            "etcd", f"--data-dir={tmp_path / 'etcd'}", f"--initial-cluster=default={peers}",
            f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}",
        ]  # fmt: skip

        def has_leader() -> bool:
            with contextlib.closing(HTTPConnection(HOST, port, timeout=START_S)) as connection:
                connection.request("GET", "/health")
                return b'"true"' in connection.getresponse().read()

        with contextlib.closing(_Server(command, tmp_path / "output.txt", has_leader)) as server:
            yield Served.at(f"etcd://{HOST}:{port}", server.restart)
