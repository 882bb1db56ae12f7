"""Measures what a job pays with hundreds of tensors, many replicas and many steps, each beside its peer.

    python -m benchmarks.comparison.real_sizes --torchft-python PATH      writes real_sizes.md
    python -m benchmarks.comparison.real_sizes --only update              one part; writes no page

It takes about five minutes on two idle cores. Without torchft, the parts that need it are left out.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import date
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from benchmarks.comparison import cases
from benchmarks.comparison.launched_job import Launched, one_return
from benchmarks.pages import machine, markdown, seconds_text, versions, write_measured
from tests.conformance.compared_jobs import ENVIRONMENT, Lost, Ours, Shape, TorchFT
from tests.ftruntime.protocol.healthy_job import HealthyJob

HERE = Path(__file__).resolve().parent
RANK = HERE / "real_sizes_rank.py"
FTHSDP = ("-m", "fthsdp")
TENSORS_8B = 291
TENSORS_70B = 723
PATIENCE_S = 2.0  # of both systems, as in vs_torchft.py


class Row(NamedTuple):
    """One line of the page. ``ratio`` is our figure divided by the peer's."""

    what: str
    ours: str
    peer: str = ""
    ratio: float | None = None

    def cells(self) -> list[str]:
        return [self.what, self.ours, self.peer, "" if self.ratio is None else f"{self.ratio:.2f}"]


def beside(what: str, ours_s: float, peer: str, peer_s: float) -> Row:
    return Row(what, seconds_text(ours_s), f"{seconds_text(peer_s)}, {peer}", ours_s / peer_s)


def python(*words: object, result: str = "") -> str:
    """Run Python in an empty folder, and return its output or its file ``result``. Raises Lost."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *map(str, words)]
        done = subprocess.run(
            command, cwd=folder, env=os.environ | ENVIRONMENT, capture_output=True, text=True
        )
        if done.returncode:
            raise Lost(f"exit status {done.returncode}\n{done.stderr[-2000:]}")
        return Path(folder, result).read_text() if result else done.stdout


def measured(*words: object, result: str = "") -> dict[str, float]:
    """Return the means of what the ranks of a command have measured."""
    lines = [line.partition("measured ")[2] for line in python(*words, result=result).splitlines()]
    ranks = [json.loads(line) for line in lines if line.startswith("{")]
    return {name: statistics.mean(rank[name] for rank in ranks) for name in ranks[0]}


def update() -> Iterator[Row]:
    for tensors in (TENSORS_8B, TENSORS_70B):
        found = measured(*FTHSDP, "launch", "--replicas", 2, "--tries", 1, "--", RANK, "update", tensors)
        what = f"host time from backward to the next forward, {tensors} tensors"
        yield beside(what, found["ours"], "plain FSDP2", found["plain"])


def idle() -> Iterator[Row]:
    run = ("run", "--mock-gpu", "h100:1", "--replicas", 2, "--folder", "job")
    found = measured(*FTHSDP, *run, "--", RANK, "idle", 18, result="job/output.log")
    what = "all other threads of a rank, for each second in which the script computes"
    yield Row(what, f"{seconds_text(found['seconds'])}, {found['wakes']:.0f} wake-ups")


def leader() -> Iterator[Row]:
    for replicas in (12, 128):
        job = HealthyJob(replicas)
        for _ in range(10):
            job.step()
        began_s = time.process_time()
        counts = [job.step() for _ in range(5)][-1]
        seconds = (time.process_time() - began_s) / 5 / replicas
        messages = counts.pop("Send")
        of_job = f"all send {messages} messages, and {counts.total()} request to the store"
        yield Row(f"a leader's work in a step of {replicas} replicas", f"{seconds_text(seconds)}; {of_job}")
    job = HealthyJob(12, checkpoint_every=50)
    sizes = []
    for _ in range(2):
        for _ in range(200):
            job.step()
        sizes.append(len(msgspec.msgpack.encode(job.register.head)))
    what = "the head of 12 replicas after 400 steps, with a checkpoint in every 50th"
    yield Row(what, f"{sizes[1]:,} bytes", f"{sizes[0]:,} bytes after 200", sizes[1] / sizes[0])


def make() -> Iterator[Row]:
    few_s, many_s = (measured(RANK, "make", tensors)["seconds"] for tensors in (200, 2000))
    yield beside("making the Trainer, 2,000 tensors", many_s, "with 200", few_s)


def come_back() -> Iterator[Row]:
    began_s = time.monotonic()
    python(RANK, "cold", TENSORS_70B)
    cold_s = time.monotonic() - began_s
    with Launched(Shape(replicas=2), script=(RANK, "return", TENSORS_70B)) as job:
        found = one_return(job, steps_before=3)
    gradient_s = found.pop("first gradient")
    what = f"from a kill to the first gradient, {TENSORS_70B} tensors"
    yield beside(what, gradient_s, "a cold start of the plain script", cold_s)
    yield beside("the same without catching up", gradient_s - found["catch-up"], "the same", cold_s)
    yield Row("its phases", ", ".join(f"{name} {seconds_text(seconds)}" for name, seconds in found.items()))


def kill(torchft: str) -> Iterator[Row]:
    texts = []
    medians = []
    for make_job in (partial(Ours, python=torchft), partial(TorchFT, python=torchft)):
        stalls, usual = cases.kill(make_job, PATIENCE_S, 3)
        medians.append(statistics.median(stalls))
        spread = f"{seconds_text(min(stalls))} to {seconds_text(max(stalls))}"
        texts.append(f"{seconds_text(medians[-1])} ({spread}; without a kill {seconds_text(usual.spread_s)})")
    yield Row("the survivors' stall after a kill", texts[0], f"{texts[1]}, torchft", medians[0] / medians[1])


def empty(torchft: str) -> Iterator[Row]:
    for replicas in (2, 4, 8):
        ours, theirs = (
            cases.overhead(partial(kind, python=torchft), replicas, 2) for kind in (Ours, TorchFT)
        )
        yield beside(f"an empty step of {replicas} replicas", ours[0], "torchft", theirs[0])
        yield beside("its processor time", ours[1], "torchft", theirs[1])


def main() -> None:
    alone = {"update": update, "idle": idle, "leader": leader, "make": make}
    parts: dict[str, Callable[[], Iterator[Row]]] = {**alone, "return": come_back}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--torchft-python", metavar="PATH", help="an interpreter that has torchft")
    parser.add_argument("--only", nargs="+", choices=[*parts, "kill", "empty"])
    options = parser.parse_args()
    if torchft := options.torchft_python:
        parts = {"kill": partial(kill, torchft), **parts, "empty": partial(empty, torchft)}
    if not parts.keys() >= set(options.only or ()):
        parser.error("kill and empty need torchft: pip install torchft-nightly, and give --torchft-python")
    load = os.getloadavg()[0]
    rows = []
    failed = []
    for name in options.only or parts:
        began_s = time.monotonic()
        try:
            found = list(parts[name]())
        except Lost as error:
            print(error, file=sys.stderr)
            failed.append(name)
            continue
        rows += [row.cells() for row in found]
        print(*(" | ".join(row.cells()) for row in found), sep="\n")
        print(f"{name} took {time.monotonic() - began_s:.0f} s", file=sys.stderr, flush=True)
    if failed:
        sys.exit(f"{', '.join(failed)} failed, so real_sizes.md stays as it is")
    if torchft and not options.only:
        where = f"{date.today().isoformat()}; {machine()}. {versions(torchft, 'torchft-nightly')}."
        table = markdown(["what", "fthsdp", "beside", "ratio"], rows)
        write_measured(HERE / "real_sizes.md", f"{where} Load average at the start: {load:.1f}.\n\n{table}")


if __name__ == "__main__":
    main()
