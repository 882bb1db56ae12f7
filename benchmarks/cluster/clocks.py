"""Checks real jobs whose nodes have different monotonic and wall clocks. Needs root, for time namespaces.

    python -m benchmarks.cluster.clocks embedded --folder run

Two replicas of two nodes train. A rank is killed and its replica catches up; then both replicas are killed
and roll back. With ``moved`` the launcher and its store also move to another clock, while the ranks run on.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
from pathlib import Path

from tests.driver.launched import Launched
from tests.processes import FTHSDP
from tests.stores.etcd import Etcd, free_port

OFFSETS_S = (0, 1, -60, 3_000_000)
STEPS = 150
# A time namespace cannot shift the wall clock, so it is shifted where heads are stamped with it.
RANK = """import os, time, types
if os.environ["FTHSDP_STORE"].startswith("etcd"):
    from ftruntime.stores.etcd import book
    book.time = types.SimpleNamespace(time=lambda: time.time() + float(os.environ["WALL_SKEW_S"]))
from tests.driver.launched_rank import main
main()
"""


def shifted(offset_s: int) -> list[str]:
    return ["unshare", "--time", f"--monotonic={offset_s}", "--kill-child", *FTHSDP]


def train(job: Launched, store: list[str], moves: bool) -> None:
    port, script = free_port(), job.folder / "rank.py"
    script.write_text(RANK)
    launch = ["launch", "--replicas=2", "--ranks=2", "--ranks-per-node=1", "--interface=lo", "--history"]
    launch += [f"--port={port}", f"--folder={job.folder}", *store]
    launcher = job.start(*shifted(50_000), *launch)
    for offset_s in OFFSETS_S:
        rank = [script, f"--until={STEPS}", "--checkpoint-every=10"]
        job.start(*shifted(offset_s), "node", f"127.0.0.1:{port}", "--", *rank, WALL_SKEW_S=str(-offset_s))
    job.all_train(12)
    for replicas in ([1], [0, 1]):
        print(f"step {job.step}: killing a rank of replicas {replicas}", flush=True)
        kill(job, replicas)
    if moves:
        print(f"step {job.step}: moving the launcher", flush=True)
        launcher.kill()
        launcher.wait()
        launcher = job.start(*shifted(900_000), *launch)
    status = job.exit_status(launcher)
    print(f"exit status {status}; incarnations {job.incarnations}; rollbacks {job.rollbacks}", flush=True)


def kill(job: Launched, replicas: list[int]) -> None:
    before = job.incarnations
    for process in [job.rank(replica, 1) for replica in replicas]:
        process.kill()
    job.until(lambda: all(job.incarnations[replica] > before[replica] for replica in replicas))
    job.all_train(12)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("store", choices=["embedded", "moved", "etcd"])
    parser.add_argument("--folder", type=Path, required=True)
    options = parser.parse_args()
    folder = options.folder.absolute()
    if folder.exists():
        parser.error(f"{folder} exists: name a new folder")
    folder.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        port = free_port()
        at, store = f"127.0.0.1:{port}", [f"--store-port={port}"]
        if options.store == "etcd":
            at = f"etcd://{stack.enter_context(contextlib.closing(Etcd(folder))).endpoints[0]}"
            store = [f"--store={at}"]
        train(stack.enter_context(contextlib.closing(Launched(folder, at))), store, options.store == "moved")
        return subprocess.run([*FTHSDP, "check", str(folder)], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
