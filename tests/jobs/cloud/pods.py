"""Runs the containers of the Kubernetes example as PID 1, each with a new address and an empty disk."""

import contextlib
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from tests.ftruntime.checkpoints.s3 import BUCKET, S3Server
from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import Host, containers, ip, made_hosts
from tests.processes import FTHSDP

SWITCH = "10.77.0.254"
SCRIPT = Path(__file__).with_name("counting_script.py")


class Pod(Host):
    def __init__(self, cloud, container):
        super().__init__(len(cloud.pods), cloud.folder)
        cloud.pods.append(self)
        subprocess.run([*self.enter, "mount", "-t", "tmpfs", "disk", cloud.disk], check=True)
        variables = {one["name"]: one.get("value", self.name) for one in container["env"]}
        command = "unshare", "--pid", "--fork", "--mount-proc", *FTHSDP, *container["command"][1:]
        self.process = cloud.start(*self.enter, *command, TMPDIR=str(cloud.disk), **variables)

    def evict(self):
        (first,) = psutil.Process(self.process.pid).children()
        first.terminate()


class Cloud(Launched):
    """A job of two replicas, each with two ranks in one pod."""

    patience_s = 480.0

    def __init__(self, folder, **variables):
        super().__init__(folder, "127.0.0.1:9", **variables)
        self.pods, self.disk = [], folder / "disk"
        self.disk.mkdir()
        changes = {
            "/scratch": str(self.disk),
            "BUCKET/": f"{BUCKET}/",
            "train.py": str(SCRIPT),
            "--ranks-per-node=8": "--ranks-per-node=2",
        }
        self._launcher, self._node = containers(**changes)

    def add_node(self):
        return Pod(self, self._node)

    def add_launcher(self):
        """Start a launcher, let its name lead there, and watch its store."""
        self.launcher = pod = Pod(self, self._launcher)
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{pod.address} fthsdp-launcher-0-0.fthsdp\n")
        self.follow(f"{pod.address}:29651")
        self.head = None
        return pod

    def all_train(self, steps=2):
        self.until(lambda: self.head is not None)
        super().all_train(steps)

    def plug(self, bridge, *pods):
        ip(*(f"link set {pod.name} master {bridge}" for pod in pods))

    def operate(self, command, *words):
        """Run an fthsdp command in the launcher's pod, and return its status and what has been printed."""
        printed = len(self.output)
        process = self.start(*self.launcher.enter, *FTHSDP, command, self.disk / "run", *words)
        return self.exit_status(process), self.output[printed:]

    def close(self):
        for pod in self.pods:
            pod.close()
        super().close()


@contextlib.contextmanager
def made_cloud(folder):
    """Yield a ``Cloud``. Its bridge "switch" has an S3 server, and its bridge "island" has nothing."""
    with (
        namespace(),
        made_hosts(folder, 0),
        tempfile.TemporaryDirectory() as objects,
        contextlib.closing(S3Server(Path(objects), host=SWITCH)) as server,
        contextlib.closing(Cloud(folder, **server.variables)) as cloud,
    ):
        # Without an address of its own, a bridge takes the lowest of its ports, which come and go.
        ip("link set switch address 02:00:00:00:00:01")
        ip("link add island type bridge", "link set island arp off up")
        # In this process, the client's thread would be in another network.
        program = f"from tests.ftruntime.checkpoints.s3 import make_bucket; make_bucket({server.direct!r})"
        assert cloud.exit_status(cloud.start(sys.executable, "-c", program)) == 0, cloud.output
        yield cloud
