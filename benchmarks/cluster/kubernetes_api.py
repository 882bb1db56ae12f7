"""Applies the manifests of examples/cluster to a real Kubernetes control plane without nodes. Needs root.

    python -m benchmarks.cluster.kubernetes_api

etcd, openssl, kube-apiserver, kube-controller-manager and kubectl must be in PATH. They run on the loopback
of a namespace. The controllers must create every pod, and replace one that is evicted; no pod runs.
They must also replace a launcher whose machine is silent, and give up one that keeps failing.
JobSet's controller is not among them, so a JobSet's Jobs are applied in its place.
"""

import contextlib
import json
import secrets
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import yaml

from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import EXAMPLES, manifests
from tests.ftruntime.stores.etcd import Etcd

LAUNCHER: Final = "fthsdp-launcher-0"


class ControlPlane:
    def __init__(self, site: Launched, etcd: Etcd) -> None:
        self.site, folder, token = site, site.folder, secrets.token_hex(16)
        self._config = f"--kubeconfig={folder}/config"
        (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", folder / "key", "2048"], check=True)
        site.start(
            "kube-apiserver", f"--etcd-servers=http://{etcd.endpoints[0]}", f"--cert-dir={folder}",
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
            f"--token-auth-file={folder}/tokens", "--service-account-issuer=https://127.0.0.1",
            f"--service-account-key-file={folder}/key", f"--service-account-signing-key-file={folder}/key",
        )  # fmt: skip
        authority = f"--certificate-authority={folder}/apiserver.crt"
        self.kubectl("config", "set-cluster", "test", "--server=https://127.0.0.1:6443", authority)
        self.kubectl("config", "set-credentials", "test", f"--token={token}")
        self.kubectl("config", "set-context", "test", "--cluster=test", "--user=test")
        self.kubectl("config", "use-context", "test")
        site.until(lambda: self.kubectl("get", "--raw=/readyz", check=False) == "ok", every_s=3)
        controllers = "--controllers=job,serviceaccount,podgc,nodelifecycle,taint-eviction-controller"
        site.start(
            "kube-controller-manager", self._config, controllers, "--secure-port=0", "--leader-elect=false"
        )

    def kubectl(self, *arguments: str, check: bool = True, given: str = "") -> str:
        command = ["kubectl", self._config, f"--cache-dir={self.site.folder}/cache", *arguments]
        done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
        assert not (check and done.returncode), done.stderr
        return done.stdout

    def pods(self, space: str) -> list[str]:
        return self.kubectl("get", "pods", "-n", space, "-o=jsonpath={.items[*].metadata.name}").split()

    def try_manifest(self, file: Path) -> None:
        parts = list(manifests(file.read_text()))
        jobs = [part["spec"] for part in parts if part["kind"] == "Job"]
        space, count = file.stem, sum(job.get("parallelism", 1) for job in jobs)
        self.kubectl("create", "namespace", space)
        strict = ("--validate=strict", "--warnings-as-errors")
        self.kubectl("apply", "-n", space, *strict, "-f", "-", given=yaml.safe_dump_all(parts))
        self.site.until(lambda: len(self.pods(space)) == count, every_s=3)
        print(f"{file.name}: accepted, {count} pods", flush=True)
        if space.startswith("train"):
            pods = self.pods(space)
            for pod in (pods[0], pods[-1]):  # the launcher, and a node
                eviction = json.dumps(
                    {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
                )
                path = f"--raw=/api/v1/namespaces/{space}/pods/{pod}/eviction"
                self.kubectl("create", path, "-f", "-", given=eviction)
            self.site.until(lambda: len(set(self.pods(space)) - set(pods)) == 2, every_s=3)
            print(f"{pods[0]} and {pods[-1]} were evicted and replaced", flush=True)
            self.lose_machine(space)
            self.fail_launcher(space, jobs[0]["backoffLimit"])

    def get(self, space: str, *what: str) -> dict[str, Any]:
        return dict(json.loads(self.kubectl("get", "-n", space, *what, "-o=json")))

    def set_status(self, space: str, what: str, **status: object) -> None:
        """Report ``status`` as a kubelet would."""
        self.kubectl("patch", "-n", space, what, "--subresource=status", "-p", json.dumps({"status": status}))

    def waiting_launcher(self, space: str) -> str:
        """Return the name of the launcher's pod that has no machine yet, or ""."""
        pods = self.get(space, "pods", f"-l=job-name={LAUNCHER}", "--field-selector=status.phase=Pending")
        return next((pod["metadata"]["name"] for pod in pods["items"]), "")

    def lose_machine(self, space: str) -> None:
        """Run the launcher on one of two machines, which then stops its heartbeats."""

        def beat(machine: str) -> None:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now}
            self.set_status(space, f"node/{machine}", conditions=[ready])

        def is_replaced() -> bool:
            beat("healthy")  # nothing is evicted while all machines are silent
            return bool(self.waiting_launcher(space))

        def create(kind: str, name: str, **more: object) -> None:
            content = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **more}
            self.kubectl("create", "-n", space, "-f", "-", given=json.dumps(content))

        for machine in ("healthy", "dying"):
            create("Node", machine)
            beat(machine)
        began_s, old = time.monotonic(), self.waiting_launcher(space)
        create("Binding", old, target={"kind": "Node", "name": "dying"})
        self.set_status(space, f"pod/{old}", phase="Running")
        self.site.until(is_replaced, every_s=5)
        pod = self.get(space, f"pod/{old}")
        assert "deletionTimestamp" in pod["metadata"] and pod["status"]["phase"] == "Running", pod
        print(
            f"{old} ({pod['status']['qosClass']}) is still terminating, and was replaced "
            f"{time.monotonic() - began_s:.0f} s after its machine's last heartbeat",
            flush=True,
        )

    def fail_launcher(self, space: str, limit: int) -> None:
        """Fail the launcher for the third time. Its limit is lowered, because the back-off takes minutes."""
        self.kubectl("patch", "-n", space, f"job/{LAUNCHER}", "-p", '{"spec": {"backoffLimit": 2}}')
        self.set_status(space, f"pod/{self.waiting_launcher(space)}", phase="Failed")
        self.site.until(lambda: "BackoffLimitExceeded" in str(self.get(space, f"job/{LAUNCHER}")), every_s=3)
        print(f"with a backoffLimit of 2 in place of {limit}, the third failure has ended the restarts")


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        namespace(),
        contextlib.closing(Etcd(Path(folder))) as etcd,
        contextlib.closing(Launched(Path(folder), "127.0.0.1:9")) as site,
    ):
        site.patience_s = 400.0
        plane = ControlPlane(site, etcd)
        for file in sorted(EXAMPLES.glob("*.yaml")):
            plane.try_manifest(file)


if __name__ == "__main__":
    main()
