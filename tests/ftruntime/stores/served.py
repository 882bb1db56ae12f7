"""An embedded store in a process of its own."""

import os
import subprocess
import sys
from multiprocessing.connection import wait
from pathlib import Path

from conformance.stores import Served
from ftruntime.stores.client import EmbeddedClient
from ftruntime.wire import Endpoint, PeerIdentity

ROOT = Path(__file__).resolve().parents[3]
TOKEN = "a token of the tests, long enough"


def start_store(folder, port=0):
    """A process that serves ``folder``, and where."""
    arguments = ["--folder", str(folder), "--port", str(port), "--history"]
    command = [sys.executable, "-m", "ftruntime.stores.serve", *arguments]
    environment = {**os.environ, "FTHSDP_TOKEN": TOKEN, "PYTHONPATH": str(ROOT)}
    process = subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT, env=environment, text=True)
    assert process.stdout is not None
    assert wait([process.stdout], 60), "the store did not come up"
    word, host, number = process.stdout.readline().split()
    assert word == "serving"
    return process, Endpoint(host, int(number))


def connect(loop, endpoint, callbacks):
    return EmbeddedClient(loop, endpoint, TOKEN.encode(), PeerIdentity("rank", "job"), callbacks)


class Embedded:
    """The store in ``folder``, and what the conformance suite wants of it."""

    def __init__(self, folder):
        self._folder = folder
        self._process, self.endpoint = start_store(folder)
        self.served = Served(self.endpoint, connect, self.restart)

    def kill(self):
        self._process.kill()
        self._process.wait()
        self._process.stdout.close()

    def start(self):
        self._process, _ = start_store(self._folder, self.endpoint.port)

    def restart(self):
        """SIGKILL, and again at the same port."""
        self.kill()
        self.start()
