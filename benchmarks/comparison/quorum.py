"""Measures how long a decision takes to reach all of N clients, for ``vs_torchft.py``.

torchft: N clients ask the lighthouse for a quorum at once, until the last has its answer.
Ours:    a leader asks the embedded store to commit, until the last of N watching clients knows; and the same
         with a vote of every client before it, as in a step of training.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from ftruntime.protocol import store as s
from ftruntime.protocol.head import Commit, Head, Status
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Base, Durations, Kind, Plan
from ftruntime.protocol.record import Held, Record, Stance
from ftruntime.stores import StoreCallbacks, Where, connect
from ftruntime.wire import Endpoint, Loop, PeerIdentity
from tests.conformance.compared_jobs import ENVIRONMENT, lighthouse

HERE = Path(__file__).resolve().parent
TOKEN = "a token of the benchmark"

# Under torchft's interpreter. Threads wait in its compiled client, so they do not hold the interpreter.
CLIENTS = """
import json, sys, threading, time
from datetime import timedelta
from torchft.coordination import LighthouseClient
address, count, rounds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
limit = timedelta(seconds=60)
clients = [LighthouseClient(address, limit) for _ in range(count)]
gate, over = threading.Barrier(count + 1), threading.Barrier(count + 1)
ends = [0.0] * count
def ask(i):
    for step in range(rounds):
        gate.wait()
        clients[i].quorum(f"replica_{i}", limit, "address", "store", step, 1, False)
        ends[i] = time.perf_counter()
        over.wait()
threading.stack_size(256 * 1024)
for i in range(count):
    threading.Thread(target=ask, args=(i,), daemon=True).start()
found = []
for _ in range(rounds):
    time.sleep(0.05)
    gate.wait()
    began = time.perf_counter()
    over.wait()
    found.append(max(ends) - began)
print(json.dumps(found))
"""


def torchft(python: str, count: int, rounds: int) -> list[float]:
    """Return the seconds of each of torchft's quorums except the first, in which connections are made."""
    server, address = lighthouse(python, count, 60_000)
    try:
        told = subprocess.run(
            [python, "-c", CLIENTS, address, str(count), str(rounds + 1)], capture_output=True, text=True,
            env={**os.environ, **ENVIRONMENT}, timeout=180, check=True,
        )  # fmt: skip
    finally:
        server.kill()
        server.wait()
    return list(json.loads(told.stdout))[1:]


def embedded(folder: Path) -> tuple[subprocess.Popen[str], Where]:
    """Start the embedded store in its own process, with its address."""
    command = [sys.executable, "-m", "ftruntime.stores.serve", "--folder", str(folder), "--port", "0"]
    environment = {**os.environ, **ENVIRONMENT, "FTHSDP_TOKEN": TOKEN, "PYTHONPATH": str(HERE.parents[1])}
    store = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, text=True)
    assert store.stdout is not None
    _, host, port = store.stdout.readline().split()
    return store, Where((Endpoint(host, int(port)),))


class Clients:
    """The embedded store, and ``count`` leaders that watch it, on one loop."""

    def __init__(self, count: int) -> None:
        self.members = [MemberId(replica, 1) for replica in range(count)]
        self._folder = tempfile.TemporaryDirectory()
        self._store, at = embedded(Path(self._folder.name))
        self.loop, self.heads, self.records, self.version = Loop(), 0, 0, 0
        ears = StoreCallbacks(_ignore, self._changed, _ignore)
        self.clients = [
            connect(self.loop, at, TOKEN.encode(), PeerIdentity("rank", "job", replica), ears)
            for replica in range(count)
        ]
        self.until(lambda: all(client.up for client in self.clients))

    def _changed(self, change: s.Change) -> None:
        if isinstance(change, s.HeadChanged):
            self.heads += change.head.version == self.version
        elif isinstance(change, s.RecordChanged):
            self.records += 1

    def until(self, done: Callable[[], bool]) -> None:
        while not done():
            beat = self.loop.after(1.0, lambda: None)
            self.loop.turn()
            beat.cancel()

    def head(self) -> Head:
        """Return a head as large as that of a job with this many contributors."""
        self.version += 1
        ranges = tuple((SampleRange(m.replica, self.version * 8, 8),) for m in self.members)
        base = Base(self.version, "l" * 32, (0,) * (8 * len(self.members)))
        plan = Plan(
            self.version, Kind.TRAIN, base, tuple(self.members), ranges, (), len(self.members), 1.0,
            Durations(120.0),
        )  # fmt: skip
        chain = (Commit(self.version, "l" * 32, self.version, tuple(self.members)),)
        incarnations = tuple((1, "0/0/00000000") for _ in self.members)
        return Head(self.version, 0, self.version, Status.RUNNING, plan, chain, incarnations)

    def commit(self) -> float:
        """Return the seconds from the leader's request until every client knows of the commit."""
        before = (0, 0) if self.version == 0 else (0, self.version)
        head, self.heads = self.head(), 0
        began = time.perf_counter()
        self.clients[0].ask(self.version, s.Cas(*before, head))
        self.until(lambda: self.heads == len(self.clients))
        return time.perf_counter() - began

    def vote(self) -> float:
        """Return the seconds until every client knows all votes."""
        self.records = 0
        held = Held(self.version, "l" * 32, (0,) * (8 * len(self.members)))
        records = [Record(m, held, self.version, self.version, Stance.YES, True) for m in self.members]
        began = time.perf_counter()
        for client, record in zip(self.clients, records, strict=True):
            client.ask(0, s.Put(record))
        self.until(lambda: self.records == len(self.clients) ** 2)
        return time.perf_counter() - began

    def close(self) -> None:
        for client in self.clients:
            client.close()
        self._store.kill()
        self._store.wait()
        self._folder.cleanup()


def ours(count: int, rounds: int, most_votes: int) -> tuple[list[float], list[float]]:
    """Return the seconds of fthsdp's commits and, unless there are too many clients, of whole rounds with
    their votes."""
    clients = Clients(count)
    try:
        commits = [clients.commit() for _ in range(rounds + 1)][1:]
        whole = []
        if count <= most_votes:
            whole = [clients.vote() + clients.commit() for _ in range(rounds)]
    finally:
        clients.close()
    return commits, whole


def _ignore(*_: object) -> None:
    """Discard a callback that the benchmark does not wait for."""
