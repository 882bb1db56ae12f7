"""Compares the forecast of ``fthsdp validate`` with real jobs that suffer kills, hangs and lost nodes.

    python -m benchmarks.forecasts.real_jobs [kill] [hang] [node]

Each job has three replicas of one process, and a step that sleeps. One replica after the other fails, at a
fixed period. ``validate`` then gets the job's folder and a log with the times of those failures, as a user
would give them. The real figure is counted from the job's commits. Each kind takes about three minutes.
"""

import argparse
import json
import secrets
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from emulator.forecast.real_run import measure_log, run_entries
from emulator.virtual.results.lost_time import Timeline
from tests.processes import FTHSDP, Processes, free_port_pair

REPLICAS = 3
CAUSES = {"kill": "segfault", "hang": "hang", "node": "node lost"}
NAMES = {"kill": "`kill -9` of a rank", "hang": "a rank hangs in its loop", "node": "a node falls silent"}
TRAIN = """
import os, time, torch
from pathlib import Path
from fthsdp import RandomBatches, Trainer

me = os.environ["FTHSDP_REPLICA"]
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
timeouts = {"chunk": 2, "round": 12, "seal": 3, "close": 24, "lease": 18, "poll": 3, "linger": 3}
data = RandomBatches(lambda: torch.randn(4, 8), 4)
config = {"timeouts": timeouts, "stragglers": "ignore"}
job = Trainer(model, torch.optim.SGD(model.parameters(), lr=0.01), data=data, config=config)
for step in job.steps(until=1_000_000):
    for x in step:
        if not step.warm_up:
            Path(f"trains-{me}.new").write_text(str(os.getpid()))
            os.replace(f"trains-{me}.new", f"trains-{me}")
        while Path(f"hang-{os.getpid()}").exists():
            time.sleep(1)
        time.sleep(0.5)
        step.backward(model(x).square().mean())
"""


def start(job: Processes, kind: str, failures: int) -> None:
    """Start the launcher and, for lost nodes, a node for each replica and a spare for each failure."""
    (job.working_directory / "train.py").write_text(TRAIN)
    launch = ("launch", "--replicas", REPLICAS, "--history")
    if kind != "node":
        job.fthsdp(*launch, "--", "train.py")
        return
    port = free_port_pair()
    job.fthsdp(*launch, "--ranks-per-node", 1, "--interface", "lo", "--port", port)
    for _ in range(REPLICAS + failures):
        job.fthsdp("node", f"127.0.0.1:{port}", "--", "train.py")


def strike(job: Processes, kind: str, replica: int) -> None:
    """Make the rank of ``replica`` fail. A stopped node keeps its connections open, as one without power."""
    rank = psutil.Process(int((job.working_directory / f"trains-{replica}").read_text()))
    job.note("fault", kind="crash" if kind == "kill" else "hang", rank=[replica, 0])
    if kind == "kill":
        rank.kill()
    elif kind == "hang":
        (job.working_directory / f"hang-{rank.pid}").touch()
    else:
        node = next(parent for parent in rank.parents() if parent.pid in {each.pid for each in job.processes})
        for process in (node, *node.children(recursive=True)):
            process.suspend()


def run_job(folder: Path, kind: str, failures: int, period_s: float) -> None:
    """Run a job through ``failures`` periods, each of which begins with a failure."""
    with Processes(folder / "run", FTHSDP_TOKEN=secrets.token_hex(16)) as job:
        job.working_directory = folder
        start(job, kind, failures)
        job.runs_until(lambda: len(list(folder.glob("trains-?"))) == REPLICAS)
        time.sleep(10)
        for number in range(failures):
            strike(job, kind, number % REPLICAS)
            time.sleep(period_s)


def real_share(folder: Path, seconds: float) -> float:
    """Return the share of the replicas' time that trained in the ``seconds`` from the first failure on."""
    entries = run_entries(folder / "run")
    timeline = Timeline()
    for entry in entries:
        timeline.observe(entry)
    first = next(entry[1] for entry in entries if entry[0] == "fault")
    gaps = [gap for gap in timeline.gaps if first < gap.end <= first + seconds]
    trained = sum(len(gap.contributors) for gap in gaps) / REPLICAS * measure_log(entries).step_seconds
    return trained / sum(gap.seconds for gap in gaps)


def forecast(folder: Path, kind: str, period_s: float) -> dict:
    """Return the answer of ``fthsdp validate`` for the job's folder and a log of its failures."""
    hosts = [f"{number * period_s},node{number % REPLICAS},{CAUSES[kind]}\n" for number in range(REPLICAS)]
    (folder / "failures.csv").write_text("time (s),host,cause\n" + "".join(hosts))
    words = ["validate", "run", "--set", "failures.trace=failures.csv", "--set", "cluster.gpus_per_host=1"]
    runs = ["--seeds", "1", "--hours", str(12 * period_s / 3600), "--jobs", "1", "--json", "-q"]
    done = subprocess.run([*FTHSDP, *words, *runs], cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode > 1:
        sys.exit(done.stderr)
    return json.loads(done.stdout)


def row(folder: Path, kind: str, failures: int, period_s: float) -> str:
    """Return the line of the table for a job that has run."""
    real = real_share(folder, failures * period_s)
    answer = forecast(folder, kind, period_s)
    share = answer["effective"]["mean"] + answer["lost"]["commit"]  # whole steps, as in ``real_share``
    job = answer["job"]
    times = f"{job['model']['step_seconds']:.2f} s | {job['failures']['restart_seconds']:.1f} s"
    return f"| {NAMES[kind]} | {times} | {real:.1%} | {share:.1%} | {100 * (share - real):+.1f} |"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kinds", nargs="*", default=list(CAUSES), help=", ".join(CAUSES))
    parser.add_argument("--failures", type=int, default=3)
    parser.add_argument("--period", type=float, default=45.0, help="seconds between failures")
    parser.add_argument("--keep", type=Path, help="a new folder in which the jobs are kept")
    asked = parser.parse_args()
    print("| failure | step | restart | real | forecast | difference, points |\n|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="fthsdp-") as scratch:
        for kind in asked.kinds:
            folder = (asked.keep or Path(scratch)) / kind
            folder.mkdir(parents=True)
            run_job(folder, kind, asked.failures, asked.period)
            print(row(folder, kind, asked.failures, asked.period), flush=True)


if __name__ == "__main__":
    main()
