"""Runs the examples for schedulers on hosts made of namespaces, shrunk to two replicas of two nodes."""

import contextlib
import os
import subprocess

import psutil
import yaml

from tests.ftruntime.driver.launched import SCRIPT, without_private
from tests.ftruntime.stores.served import ROOT
from tests.processes import FTHSDP

EXAMPLES = ROOT / "examples/cluster"
NODES = 5  # one is a spare
JOBSET = "jobset.sigs.k8s.io/jobset-name"  # the label that its controller gives to pods
SMALL = {
    "--replicas=4": "--replicas=2",
    "--ranks=16": "--ranks=2",
    "--ranks-per-node=8": "--ranks-per-node=1",
}


def shrunk(text, **more):
    for old, new in {**SMALL, **more}.items():
        assert old in text, f"the example no longer has {old}"
        text = text.replace(old, new)
    return text


def ip(*commands, within=()):
    subprocess.run([*within, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Host:
    """A network, a host name and an /etc/hosts of its own. ``enter`` prefixes a command to run there."""

    def __init__(self, number, folder):
        self.name, self.address = f"host{number}", f"10.77.0.{number + 1}"
        setup = f"hostname {self.name} && mount --bind {folder}/hosts /etc/hosts && echo up && exec cat"
        self._holder = subprocess.Popen(
            ["unshare", "-num", "sh", "-c", setup], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._holder.stdout.readline() == b"up\n"
        self._network = os.readlink(f"/proc/{self._holder.pid}/ns/net")
        self.enter = ["nsenter", "-t", str(self._holder.pid), "-n", "-u", "-m", f"--wdns={folder}"]
        ip(f"link add {self.name} type veth peer name eth0 netns {self._holder.pid}")
        ip(f"link set {self.name} master switch up")
        ip("link set lo up", f"addr add {self.address}/24 dev eth0", "link set eth0 up", within=self.enter)

    def processes(self):
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if (
                    os.readlink(f"/proc/{process.pid}/ns/net") == self._network
                    and process.pid != self._holder.pid
                ):
                    found.append(process)
        return found

    def replica(self):
        """Of which it runs a rank, or None."""
        for process in self.processes():
            with contextlib.suppress(psutil.Error, KeyError):
                return int(process.environ()["FTHSDP_REPLICA"])
        return None

    def listening(self):
        """The addresses of all its listening sockets."""
        lines = subprocess.check_output([*self.enter, "ss", "-Hltn"], text=True).splitlines()
        return set(without_private(line.split()[3].rpartition(":")[0] for line in lines))

    def crash(self, silently=False):
        """``silently``: its link goes first, so that no connection is reset."""
        if silently:
            ip(f"link set {self.name} down")
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                process.kill()

    def close(self):
        self.crash()
        self._holder.communicate()


@contextlib.contextmanager
def made_hosts(folder, count=NODES):
    """Call it inside a network namespace, which gets the switch."""
    ip("link add switch type bridge", "addr add 10.77.0.254/24 dev switch", "link set switch up")
    names = [f"10.77.0.{number + 1} host{number}" for number in range(count)]
    (folder / "hosts").write_text(
        "\n".join(["127.0.0.1 localhost", *names, "10.77.0.1 fthsdp-launcher-0-0.fthsdp\n"])
    )
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(contextlib.closing(Host(number, folder))) for number in range(count)]


def manifests(text):
    """Yield the objects in a file. A JobSet is replaced by the Jobs that its controller makes of it."""
    for part in yaml.safe_load_all(text):
        if part["kind"] != "JobSet":
            yield part
            continue
        for group in part["spec"]["replicatedJobs"]:
            for number in range(group["replicas"]):
                name = f"{part['metadata']['name']}-{group['name']}-{number}"
                spec = {"completionMode": "Indexed", **group["template"]["spec"]}
                spec["template"].setdefault("metadata", {})["labels"] = {JOBSET: part["metadata"]["name"]}
                yield {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}


def containers(**changes):
    """Return the launcher's container of the Kubernetes example, and a node's."""
    jobs = list(manifests(shrunk((EXAMPLES / "train-kubernetes.yaml").read_text(), **changes)))
    return [expanded(job["spec"]["template"]) for job in jobs[:2]]


def expanded(pod):
    """Return the pod's container, with the variables from its metadata put in as a kubelet does."""
    container = pod["spec"]["containers"][0]
    fields = {f"metadata.labels['{key}']": value for key, value in pod["metadata"]["labels"].items()}
    fields["metadata.namespace"] = "default"
    for variable in container["env"]:
        if "valueFrom" in variable and (value := fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"])):
            container["command"] = [
                word.replace(f"$({variable['name']})", value) for word in container["command"]
            ]
    return container


def start_pods(job, head, hosts, script=SCRIPT[1:]):
    """Start the Kubernetes example with a shared folder for its bucket. Returns the launcher, on ``head``."""
    launcher, node = containers(
        **{"/scratch/run": str(job.folder), "s3://BUCKET/PREFIX/$(NAMESPACE)/$(JOBSET)": ""}
    )
    variables = {variable["name"]: variable["value"] for variable in node["env"] if "value" in variable}
    for host in hosts:
        job.start(*host.enter, *FTHSDP, *node["command"][1:-1], *script, **variables)
    return job.start(*head.enter, *FTHSDP, *launcher["command"][1:], **variables)


def lose_a_host(job, hosts, silently=False):
    """Its replica comes back on the spare, and the other one trains on. Returns the host."""
    (spare,) = [host for host in hosts if host.replica() is None]
    victim = next(host for host in hosts[1:] if host is not spare)
    replica = victim.replica()
    with job.restarting(replica):
        victim.crash(silently)
    assert spare.replica() == replica
    return victim


def assert_saved(job):
    """The last committed step is in a checkpoint."""
    assert any(job.folder.glob(f"checkpoints/*/step-{job.step}-*/recorded.json")), job.output[-3000:]
