"""A job run by the commands that users type, and watched through its store."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import time

import psutil

from emulator.workers.ports import free_port
from ftruntime.protocol import store as s
from ftruntime.stores import StoreCallbacks, connect, where
from ftruntime.stores.query import Connect, look
from ftruntime.stores.tcp.guarded import PRIVATE_NETWORK
from ftruntime.wire import Loop, PeerIdentity
from tests.stores.served import ROOT, TOKEN

FTHSDP = [sys.executable, "-c", "from fthsdp.cli import main; main()"]
SCRIPT = ["--", "-m", "tests.driver.launched_rank"]


def free_ports():
    """A free port whose successor is free too."""
    while True:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", (port := free_port()) + 1)):
            return port


def listening(process):
    """The address of each listening socket of ``process`` and its descendants, whatever library opened it."""
    top, sockets = psutil.Process(process.pid), []
    for one in (top, *top.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):  # libraries run short commands on import
            sockets += one.net_connections("inet")
    return without_private(found.laddr.ip for found in sockets if found.status == psutil.CONN_LISTEN)


def without_private(addresses):
    """Torch's servers behind gates are on loopback; tests/stores/test_guarded.py shows them to be closed."""
    return [address for address in addresses if not address.startswith(PRIVATE_NETWORK)]


class Launched:
    """A job in ``folder``, whose store will be at ``store``. ``variables`` are set for all its processes.

    commit_times:  when each step was seen
    rollbacks:     (from step, to step)
    """

    patience_s = 150.0

    def __init__(self, folder, store, token=TOKEN, job="job", **variables):
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.loop, self.processes = folder, Loop(), []
        self.head, self.commit_times, self.rollbacks = None, [], set()
        self._at = Connect(store, job, token)
        path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        self._environment = {**os.environ, "PYTHONPATH": path, "FTHSDP_TOKEN": token, **variables}
        self._client = self._connect()

    def _connect(self):
        callbacks = StoreCallbacks(lambda call, answer: None, self._changed, lambda ranks: None)
        who = PeerIdentity("observer", self._at.job)
        return connect(self.loop, where(self._at.store), self._at.token.encode(), who, callbacks)

    def follow(self, store):
        """The store has moved."""
        self._client.close()
        self._at = Connect(store, self._at.job, self._at.token)
        self._client = self._connect()

    def _changed(self, change):
        if isinstance(change, s.HeadChanged):
            if change.head.end.step > self.step:
                self.commit_times.append(time.monotonic())
            self.head = change.head
            if self.head.rollback is not None:
                self.rollbacks.add((self.head.rollback.from_step, self.head.rollback.to_step))

    @property
    def step(self):
        return 0 if self.head is None else self.head.end.step

    @property
    def incarnations(self):
        return [number for number, _ in self.head.incarnations]

    @property
    def output(self):
        return (self.folder / "output.txt").read_text()

    def start(self, *command, **variables):
        with (self.folder / "output.txt").open("a") as output:
            process = subprocess.Popen(
                [*map(str, command)], env={**self._environment, **variables}, stdout=output, stderr=output
            )
        self.processes = [*(other for other in self.processes if other.poll() is None), process]
        return process

    def fthsdp(self, *arguments, **variables):
        return self.start(*FTHSDP, *arguments, **variables)

    def status(self):
        return look(self._at)

    def sleep(self, seconds):
        over = []
        self.loop.after(seconds, lambda: over.append(True))
        while not over:
            self.loop.turn()

    def until(self, done, every_s=0.1):
        deadline = time.monotonic() + self.patience_s
        while not done():
            assert time.monotonic() < deadline, f"{self.head and self.head.plan}\n{self.output[-4000:]}"
            self.sleep(every_s)

    def all_train(self, steps=2):
        """Until all replicas have trained a step that is at least ``steps`` from now."""
        goal = self.step + steps
        self.until(lambda: self.step >= goal and len(self.head.end.contributors) == len(self.incarnations))

    def exit_status(self, process):
        self.until(lambda: process.poll() is not None)
        return process.returncode

    @contextlib.contextmanager
    def restarting(self, replica):
        """Around a fault after which ``replica``, and no other, comes back as a new life."""
        before = self.incarnations
        self.note("fault", kind="crash", replica=replica)
        yield
        self.until(lambda: self.incarnations[replica] > before[replica])
        self.all_train()
        before[replica] = self.incarnations[replica]
        assert self.incarnations == before, self.output[-4000:]

    def note(self, entry, **fault):
        """Tell ``fthsdp check`` what is done to the job."""
        with (self.folder / "faults.jsonl").open("a") as faults:
            print(json.dumps([entry, time.monotonic(), fault]), file=faults)

    def descendants(self):
        alive = [psutil.Process(process.pid) for process in self.processes if process.poll() is None]
        return [*alive, *(child for process in alive for child in process.children(recursive=True))]

    def rank(self, replica, position):
        """Its process; the parent of that is its node."""
        for process in self.descendants():
            with contextlib.suppress(psutil.Error):
                found = process.environ()
                if (found.get("FTHSDP_REPLICA"), found.get("RANK")) == (str(replica), str(position)):
                    return process
        raise AssertionError(f"rank {replica}/{position} does not run")

    def close(self):
        for process in self.descendants():
            with contextlib.suppress(psutil.Error):
                process.kill()
        for process in self.processes:
            process.wait()
        self._client.close()
