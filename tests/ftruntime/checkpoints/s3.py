"""A real S3 server on loopback: SeaweedFS, behind a relay that can cut the connection in mid-save."""

import contextlib
import importlib.util
import json
import shutil
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from emulator.virtual.workers.ports import free_port

LOOPBACK = "127.0.0.1"
PARTS = ("master", "volume", "filer", "s3")
START_S = 60
BUCKET = "training"
KEY, SECRET = "dummy-key", "dummy-secret"
TEAM_KEY = "team-key"  # may use only the prefix team/
WEED = shutil.which("weed") or shutil.which("weed", path=Path(sys.prefix, "seaweedfs", "bin"))
needs_s3 = pytest.mark.skipif(
    WEED is None or importlib.util.find_spec("s3fs") is None,
    reason="needs s3fs, and weed (micromamba create -p .venv/seaweedfs -c conda-forge seaweedfs)",
)


class Relay:
    """Forwards connections to ``port``. After ``cut_at(text)``, the first request that contains ``text``
    begins an outage, in which every connection is closed, until ``restore``."""

    def __init__(self, port, host=LOOPBACK):
        self._listener = socket.create_server((host, 0))
        self.port = self._listener.getsockname()[1]
        self._target = port
        self.requests = []  # the first line of each
        self.before_sending = lambda size_bytes, is_request: None
        self.restore()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut_at(self, text, deliver=False):
        """``deliver``: the server gets that request, and only its answer is lost."""
        self._trigger, self._deliver = text.encode(), deliver

    def restore(self):
        self._trigger, self.down = None, False

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                server = socket.create_connection((LOOPBACK, self._target))
                for pair in ((client, server), (server, client)):
                    threading.Thread(target=self._pump, args=(*pair, pair[0] is client), daemon=True).start()

    def _pump(self, source, sink, requests):
        delivering = False
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if requests and data.startswith((b"GET /", b"HEAD /", b"PUT /", b"POST /", b"DELETE /")):
                    self.requests.append(data.partition(b"\r")[0])
                if requests and self._trigger and data.startswith(b"PUT") and self._trigger in data:
                    self._trigger, self.down, delivering = None, True, self._deliver
                if self.down and not delivering and data != b"HTTP/1.1 100 Continue\r\n\r\n":
                    break
                self.before_sending(len(data), requests)
                sink.sendall(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        source.close()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


class S3Server:
    """Serves ``BUCKET`` from ``folder``. ``variables`` point a client at ``relay``, and at nothing else."""

    def __init__(self, folder, volume_mb=64, host=LOOPBACK):
        identity = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}]}
        config = folder / "s3.json"
        confined = {"name": "team", "credentials": [{"accessKey": TEAM_KEY, "secretKey": SECRET}]}
        confined["actions"] = [f"{action}:{BUCKET}/team/*" for action in ("Read", "Write", "List")]
        config.write_text(json.dumps({"identities": [identity | {"actions": ["Admin"]}, confined]}))
        command = [WEED, "server", "-s3", f"-dir={folder}", f"-ip={LOOPBACK}", f"-ip.bind={LOOPBACK}"]
        command += [
            "-master.telemetry=false",
            "-master.peers=none",
            "-s3.port.iceberg=0",
            f"-s3.config={config}",
        ]
        command += [f"-master.volumeSizeLimitMB={volume_mb}", "-volume.max=32", "-volume.minFreeSpace=1MiB"]
        command += [f"-{part}.localSocket={folder / part}.sock" for part in ("filer", "s3")]
        # The server binds its eight ports over several seconds, in which another test may take one.
        port = self._start(command, folder) or self._start(command, folder)
        assert port, "SeaweedFS has failed to start twice"
        self.direct = f"http://{LOOPBACK}:{port}"
        self.relay = Relay(port, host)
        self.variables = {
            "AWS_ENDPOINT_URL": f"http://{host}:{self.relay.port}",
            "AWS_ENDPOINT_URL_S3": f"http://{host}:{self.relay.port}",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": str(folder / "no-config"),
            "AWS_SHARED_CREDENTIALS_FILE": str(folder / "no-credentials"),
            "NO_PROXY": f"{LOOPBACK},{host}",
        }

    def _start(self, command, folder):
        """Return the port for S3 once it is open. If the server fails, print its log."""
        ports = {f"{part}.port{kind}": free_port() for part in PARTS for kind in ("", ".grpc")}
        options = [f"-{name}={port}" for name, port in ports.items()]
        with (folder / "weed.log").open("wb") as log:
            self.process = subprocess.Popen([*command, *options], stdout=log, stderr=log, cwd=folder)
        deadline = time.monotonic() + START_S
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, ports["s3.port"])):
                return ports["s3.port"]
            time.sleep(0.25)
        self.process.kill()
        self.process.wait()
        print((folder / "weed.log").read_text()[:20_000], file=sys.stderr)
        return None

    def make_bucket(self, seconds=90.0):
        """Wait until the server stores objects. Call it with ``variables`` in the environment."""
        make_bucket(self.direct, seconds, lambda: self.process.poll() is not None)

    def close(self):
        self.relay.close()
        self.process.kill()
        self.process.wait()


def make_bucket(url, seconds=90.0, has_died=lambda: False):
    import s3fs

    store = s3fs.S3FileSystem(key=KEY, secret=SECRET, endpoint_url=url, skip_instance_cache=True)
    store.retries = 1
    deadline = time.monotonic() + seconds
    while True:
        try:
            store.makedirs(BUCKET, exist_ok=True)
            # A new server takes one object at once, and holds back the next until it is 15 s old.
            store.pipe_file(f"{BUCKET}/ready", bytes(1 << 20))
            return store.pipe_file(f"{BUCKET}/ready", bytes(1 << 20))
        except Exception:
            if has_died() or time.monotonic() > deadline:
                raise
            time.sleep(0.25)
