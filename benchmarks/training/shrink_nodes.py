"""Replicas of two nodes lose a GPU and whole nodes, and grow again.

    python -m benchmarks.training.shrink_nodes

``fthsdp launch`` and each ``fthsdp node`` are processes on this machine. Ranks train over gloo with a
constant batch, and the last checkpoint is compared with plain torch in one process.
"""

from __future__ import annotations

import argparse
import secrets
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psutil

from benchmarks.training.shrink import MESHES, TOLERANCE
from ftruntime.checkpoints import manifest, newest
from tests.ftruntime.train import shrink_jobs as jobs
from tests.processes import Processes, free_port

WAIT_S = 400.0


class Cluster(Processes):
    """The launcher and nodes of a job with two replicas of four ranks, two on each node."""

    def __init__(self, layout: str, folder: Path) -> None:
        super().__init__(folder, FTHSDP_TOKEN=secrets.token_hex(16))
        self.patience_s = WAIT_S
        self._layout, self._port, self._store_port = layout, free_port(), free_port()
        (folder / "commits").touch()

    def _start(self, arguments: str) -> subprocess.Popen[bytes]:
        return self.fthsdp(*arguments.split(), "--folder", self.folder)

    def launch(self, nodes: int) -> None:
        self.launcher = self._start(
            "launch --replicas 2 --ranks 4 --ranks-per-node 2 --on-gpu-loss shrink --history --interface lo "
            f"--port {self._port} --store-port {self._store_port}"
        )
        for _ in range(nodes):
            self.add_node()

    def add_node(self) -> None:
        script = f"-m benchmarks.training.shrink_nodes --as-rank --layout {self._layout}"
        self._start(f"node 127.0.0.1:{self._port} -- {script}")

    @contextmanager
    def event(self, name: str, ranks: int) -> Iterator[None]:
        """Wrap an event, and then wait for a step that one replica trains whole and the other on ``ranks``
        ranks."""
        began_s = time.monotonic()
        yield
        seen = max((commit.step for commit in jobs.commits(self.folder)), default=0) + 1
        self.runs_until(lambda: [ranks, 4] in self._sizes_after(seen))
        print(f"{name}: trains on {ranks} ranks after {time.monotonic() - began_s:.0f} s", flush=True)

    def _sizes_after(self, step: int) -> list[list[int]]:
        sizes: dict[int, dict[int, int]] = {}
        for commit in jobs.commits(self.folder):
            if commit.step > step and commit.samples:
                sizes.setdefault(commit.step, {})[commit.replica] = commit.ranks
        return [sorted(by_replica.values()) for by_replica in sizes.values()]

    def stop(self) -> None:
        """Stop the job, which saves a checkpoint."""
        self.launcher.terminate()
        self.statuses()


def disturb(cluster: Cluster, folder: Path, without_a_gpu: int) -> None:
    with cluster.event("start", 4):
        cluster.launch(nodes=4)
    with cluster.event("kill -9 of rank 0", without_a_gpu):
        cluster.rank(1, 0).kill()
    with cluster.event("kill -9 of the launcher, and a new one", without_a_gpu):
        cluster.launcher.kill()
        cluster.launcher.wait()
        cluster.launch(nodes=0)
    with cluster.event("the GPU is repaired", 4):
        (lost,) = folder.glob("lost-gpus/*")
        lost.unlink()
    with cluster.event("kill -9 of the first node", 2):
        psutil.Process(cluster.rank(1, 0).ppid()).kill()
    with cluster.event("a node joins", 4):
        cluster.add_node()
    with cluster.event("SIGTERM to the second node", 2):
        psutil.Process(cluster.rank(1, 3).ppid()).terminate()
    with cluster.event("the job is stopped, and resumed on three nodes", 2):
        cluster.stop()
        cluster.launch(nodes=3)
    cluster.stop()


def judge(folder: Path) -> None:
    equality = jobs.checked(folder)["invariants"]["equality"]
    print(f"equal bits at each commit: {equality['checked']} checks, {equality['violated']} violated")
    steps, size = manifest(newest(folder / "checkpoints")).step, len(jobs.samples_by_step(folder)[0])
    expected = jobs.plain([list(range(step * size, (step + 1) * size)) for step in range(steps)])
    difference = jobs.difference(jobs.saved(folder), expected)
    print(f"largest difference from one plain process after {steps} steps: {difference:.1e}")
    assert difference < TOLERANCE


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layout", choices=MESHES, default="fsdp")
    parser.add_argument("--folder", type=Path, help="a new one that is kept; else a temporary one")
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.as_rank:
        jobs.train(jobs.Case(MESHES[given.layout], 1000, replicas=2, step_s=2.0), given.folder)
        return
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.folder or Path(temporary, "run")).resolve()
        folder.mkdir(parents=True)
        with closing(Cluster(given.layout, folder)) as cluster:
            disturb(cluster, folder, 2 if given.layout == "fsdp+tp" else 3)
        judge(folder)


if __name__ == "__main__":
    main()
