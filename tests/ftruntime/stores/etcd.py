"""Real etcd servers on loopback: one, or a cluster."""

import base64
import contextlib
import importlib.util
import json
import shutil
import signal
import subprocess
import time
import urllib.request

import pytest

from emulator.virtual.workers.ports import free_port
from ftruntime.wire import Endpoint

MISSING = [
    *(["the client aetcd (pip install fthsdp[etcd])"] if importlib.util.find_spec("aetcd") is None else []),
    *(["a server (Debian: apt-get install etcd-server)"] if shutil.which("etcd") is None else []),
]
needs_etcd = pytest.mark.skipif(bool(MISSING), reason=f"etcd's tests need {' and '.join(MISSING)}")


class Etcd:
    """``count`` servers, each with a folder of its own in ``folder``.

    tls:  a certificate that is its own authority, and its key; then clients wait until all is well
    """

    def __init__(self, folder, count=1, tls=()):
        self._tls, self._options = tls, []
        ports = [free_port() for _ in range(2 * count)]
        self.folder, self.endpoints = folder, [Endpoint("127.0.0.1", port) for port in ports[:count]]
        self._peers = [f"http://127.0.0.1:{port}" for port in ports[count:]]
        self.servers = [self._start(number) for number in range(count)]
        for number in range(0 if tls else count):
            self._wait(number)

    def _start(self, number):
        at, cluster = f"http{'s' if self._tls else ''}://{self.endpoints[number]}", enumerate(self._peers)
        command = [
            "etcd", "--name", f"s{number}", "--data-dir", str(self.folder / f"etcd-{number}"),
            "--listen-client-urls", at, "--advertise-client-urls", at,
            "--listen-peer-urls", self._peers[number], "--initial-advertise-peer-urls", self._peers[number],
            "--initial-cluster", ",".join(f"s{n}={peer}" for n, peer in cluster), *self._options,
        ]  # fmt: skip
        if self._tls:
            own, key = map(str, self._tls)
            command += ["--cert-file", own, "--key-file", key, "--trusted-ca-file", own, "--client-cert-auth"]
        with open(self.folder / f"etcd-{number}.err", "ab") as errors:
            return subprocess.Popen(command, stdout=errors, stderr=errors)

    def _wait(self, number, seconds=60.0):
        """Until it is healthy, which takes a leader."""
        end = time.monotonic() + seconds
        while True:
            with contextlib.suppress(OSError):
                if b'"true"' in urllib.request.urlopen(f"http://{self.endpoints[number]}/health").read():
                    return
            assert time.monotonic() < end, (self.folder / f"etcd-{number}.err").read_text()[-2000:]
            time.sleep(0.02)

    def kill(self, number=0):
        self.servers[number].send_signal(signal.SIGKILL)
        self.servers[number].wait()

    def start(self, number=0):
        self.servers[number] = self._start(number)
        self._wait(number)

    def restart(self):
        for number in range(len(self.servers)):
            self.kill(number)
        self.servers = [self._start(number) for number in range(len(self.servers))]
        self._wait(0)

    def begin_anew(self):
        """As a cluster that has lost its disk."""
        self.kill()
        shutil.rmtree(self.folder / "etcd-0")
        self.start()

    def _ask(self, number, what, **body):
        at = f"http://{self.endpoints[number]}/v3/{what}"
        return json.loads(urllib.request.urlopen(at, json.dumps(body).encode(), timeout=60).read())

    def compact(self):
        revision = self._ask(0, "maintenance/status")["header"]["revision"]
        self._ask(0, "kv/compaction", revision=revision)

    def set_full(self, full):
        """Raise or clear the alarm that an etcd raises when it reaches its quota."""
        member = self._ask(0, "maintenance/status")["header"]["member_id"]
        action = "ACTIVATE" if full else "DEACTIVATE"
        self._ask(0, "maintenance/alarm", action=action, memberID=member, alarm="NOSPACE")

    def set_small_requests(self, small):
        """Restart it with a limit that no head fits, or without."""
        self._options = ["--max-request-bytes=600"] if small else []
        self.restart()

    def set_authentication(self, required):
        """While it is required, a client without a user is refused."""
        if required:
            self._ask(0, "auth/user/add", name="root", password="test")
            self._ask(0, "auth/user/grant", user="root", role="root")
            self._ask(0, "auth/enable")
            return
        token = self._ask(0, "auth/authenticate", name="root", password="test")["token"]
        at = f"http://{self.endpoints[0]}/v3/auth/disable"
        urllib.request.urlopen(urllib.request.Request(at, b"{}", {"Authorization": token}), timeout=60).read()
        self._ask(0, "auth/user/delete", name="root")

    def put(self, key, value=b""):
        """As somebody who can write to the cluster and knows no token."""
        self._ask(0, "kv/put", key=_in_base64(key.encode()), value=_in_base64(value))

    def delete(self, key):
        self._ask(0, "kv/deleterange", key=_in_base64(key.encode()))

    def leader(self):
        statuses = [self._ask(number, "maintenance/status") for number in range(len(self.servers))]
        return next(
            n for n, reported in enumerate(statuses) if reported["leader"] == reported["header"]["member_id"]
        )

    def close(self):
        for server in self.servers:
            server.kill()
            server.wait()


def _in_base64(content):
    return base64.b64encode(content).decode()
