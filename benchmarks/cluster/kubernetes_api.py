"""Applies the manifests of examples/cluster to a real Kubernetes control plane without nodes. Needs root.

    python -m benchmarks.cluster.kubernetes_api

etcd, openssl, kube-apiserver, kube-controller-manager and kubectl must be in PATH. They run on the loopback
of a namespace. The controllers must create every pod, and replace one that is evicted; no pod runs.
JobSet's controller is not among them, so a JobSet's Jobs are applied in its place.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import subprocess
import tempfile
from pathlib import Path

import yaml

from tests.driver.launched import Launched
from tests.driver.namespace import namespace
from tests.driver.schedulers import EXAMPLES, manifests
from tests.stores.etcd import Etcd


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
        controllers = "--controllers=job,serviceaccount,pod-garbage-collector-controller"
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
            print(f"{pods[0]} and {pods[-1]} were evicted and replaced")


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        namespace(),
        contextlib.closing(Etcd(Path(folder))) as etcd,
        contextlib.closing(Launched(Path(folder), "127.0.0.1:9")) as site,
    ):
        plane = ControlPlane(site, etcd)
        for file in sorted(EXAMPLES.glob("*.yaml")):
            plane.try_manifest(file)


if __name__ == "__main__":
    main()
