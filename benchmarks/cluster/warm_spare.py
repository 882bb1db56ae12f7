"""Times the first gradient of a compiled model on a spare, beside a restart on the same host.

    python -m benchmarks.cluster.warm_spare [ROUNDS]

Each node runs in a mount namespace of its own (it needs ``unshare``), so all hosts have their caches at the
same path and none sees another's. The exit status is 1 if a spare takes over 1.5 times as long.
"""

import json
import os
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from tests.processes import Processes, free_port

GOAL = 1.5
QUIET_S = 6.0  # after a spare's last copy


def train() -> None:
    began = time.monotonic()
    import torch

    from fthsdp import Trainer

    torch.manual_seed(0)
    layers = [(torch.nn.Linear(64, 64), torch.nn.LayerNorm(64), torch.nn.GELU()) for _ in range(2)]
    model = torch.nn.Sequential(*(module for layer in layers for module in layer))
    loss_of = torch.compile(lambda batch: model(batch).square().mean())
    loader = torch.utils.data.DataLoader(torch.randn(256, 64), batch_size=8)
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.01), loader, config={"stragglers": "ignore"})
    life: dict[str, Any] = {"host": os.environ["FTHSDP_HOST"], "pid": os.getpid()}
    for count, step in enumerate(job.steps(until=100_000)):
        for batch in step:
            step.backward(loss_of(batch))
            life.setdefault("seconds", time.monotonic() - began)
        if count == 3:
            with open("lives.jsonl", "a") as file:
                file.write(json.dumps(life) + "\n")
        time.sleep(0.25)  # leaves the cores to the replica that starts


class Cluster(Processes):
    """A launcher of two replicas of one rank, and its nodes."""

    def __init__(self, folder: Path) -> None:
        disk = folder / "disk"
        super().__init__(folder, FTHSDP_TOKEN=secrets.token_hex(16), TMPDIR=str(disk), TRITON_HOME=str(disk))
        self.variables = {name: value for name, value in self.variables.items() if "_CACHE_DIR" not in name}
        self.variables["OMP_NUM_THREADS"] = "1"
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.port = free_port()
        disk.mkdir()
        (folder / "lives.jsonl").touch()
        launch = f"launch --replicas 2 --ranks 1 --ranks-per-node 1 --interface lo --port {self.port}"
        self.fthsdp(*launch.split(), FTHSDP_HOST="launcher")

    def join(self, host: str) -> None:
        (self.folder / host).mkdir()
        own_disk = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount --bind $0 disk && exec "$@"']
        node = [sys.executable, "-m", "fthsdp", "node", f"127.0.0.1:{self.port}", "--", __file__, "train"]
        with (self.folder / f"{host}.log").open("w") as log:
            self.nodes[host] = self.start(*own_disk, host, *node, stderr=log, FTHSDP_HOST=host)

    def diagnosis(self) -> str:
        return "\n".join([self.output, *(f"{host}:\n{self.said(host)}" for host in self.nodes)])

    def said(self, host: str) -> str:
        return (self.folder / f"{host}.log").read_text()

    def lives(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.folder / "lives.jsonl").read_text().splitlines()]

    def kill_newest(self) -> dict[str, Any]:
        """Kill the rank that started last, and return the life that replaces it once that trains."""
        before = self.lives()
        os.kill(before[-1]["pid"], signal.SIGKILL)
        self.until(lambda: len(self.lives()) > len(before))
        return self.lives()[-1]


def one_round(cluster: Cluster, spare: str) -> tuple[float, float]:
    same = cluster.kill_newest()
    cluster.join(spare)
    cluster.until(lambda: "has copied" in cluster.said(spare))
    log = cluster.folder / f"{spare}.log"
    cluster.until(lambda: time.time() > log.stat().st_mtime + QUIET_S)
    print(*(line for line in cluster.said(spare).splitlines() if "compile caches" in line), sep="\n")
    moved = cluster.kill_newest()
    assert moved["host"] == spare, moved
    cluster.nodes[same["host"]].kill()
    print(f"same host {same['seconds']:.1f} s, spare {moved['seconds']:.1f} s", flush=True)
    return same["seconds"], moved["seconds"]


def main(rounds: int) -> int:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, Cluster(Path(folder)) as cluster:
        cluster.join("first")
        cluster.join("second")
        cluster.until(lambda: len(cluster.lives()) == 2)
        print(f"empty caches {min(life['seconds'] for life in cluster.lives()):.1f} s", flush=True)
        times = [one_round(cluster, f"spare-{number}") for number in range(rounds)]
    same, spare = (statistics.median(column) for column in zip(*times, strict=True))
    print(f"medians: same host {same:.1f} s, spare {spare:.1f} s, ratio {spare / same:.2f}")
    return int(spare / same > GOAL)


if __name__ == "__main__":
    if sys.argv[1:] == ["train"]:
        train()
    else:
        sys.exit(main(int(sys.argv[1]) if sys.argv[1:] else 3))
