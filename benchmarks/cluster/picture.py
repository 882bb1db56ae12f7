"""Kills a replica of the tutorial's job, and draws from the ranks' logs what each replica did.

python -m benchmarks.cluster.picture        # writes docs/failover.svg; needs the extra "plots"
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import psutil

ROOT = Path(__file__).resolve().parents[2]
REPLICAS = 3
VICTIM = 2
KILLED_AT_STEP = 40
STEPS = 160
MARGIN_S = 1.5  # shown before the kill and after the return


def events(log: Path) -> list[dict[str, Any]]:
    lines = log.read_text().splitlines(keepends=True) if log.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def run(folder: Path) -> tuple[list[dict[str, Any]], float]:
    """Return the events of the job, and the time of the kill."""
    log = folder / "log.jsonl"
    script = [str(ROOT / "examples/tutorial.py"), "--steps", str(STEPS)]
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", str(REPLICAS), "--", *script]
    with subprocess.Popen(command, cwd=folder, env=os.environ | {"FTHSDP_LOG": str(log)}) as job:
        while not any(event["step"] >= KILLED_AT_STEP for event in events(log)):
            if job.poll() is not None:
                sys.exit("the job has ended before the kill")
            time.sleep(0.2)
        # A rank is a fork, so its environment in /proc is the warm process's. Its journal tells which it is.
        journal = f"/journals/{VICTIM}-0-0.log"
        descendants = psutil.Process(job.pid).children(recursive=True)
        (victim,) = [one for one in descendants if any(f.path.endswith(journal) for f in one.open_files())]
        killed = time.time()
        victim.kill()
    if job.returncode:
        sys.exit(f"the job has ended with status {job.returncode}")
    return events(log), killed


def draw(happened: list[dict[str, Any]], killed: float, file: Path) -> None:
    """One mark for each step that a replica has trained."""
    plans = [event for event in happened if event["event"] == "plan" and event["replica"] == 0]
    commits = [event for event in happened if event["event"] == "commit" and event["replica"] == 0]
    trained: dict[int, list[float]] = {replica: [] for replica in range(REPLICAS)}
    for commit in commits:
        plan = [plan for plan in plans if plan["round"] <= commit["committed"]][-1]
        for member in plan["contributors"]:
            trained[int(member.partition(".")[0])].append(commit["time"] - killed)
    whole = [commit["time"] - killed for commit in commits if commit["contributors"] == REPLICAS]
    gone = next(
        commit["time"] - killed
        for commit in commits
        if commit["time"] > killed and commit["contributors"] < REPLICAS
    )
    back = next(moment for moment in whole if moment > gone)

    plt.rcParams |= {"svg.fonttype": "none", "svg.hashsalt": "fthsdp", "font.size": 10}
    figure, axes = plt.subplots(figsize=(8, 1.9), layout="constrained")
    axes.eventplot(list(trained.values()), linelengths=0.6, linewidths=1.6, colors="#1f6f8b")
    axes.barh(VICTIM, back, height=0.6, color="#f6ddd6")
    axes.text(back / 2, VICTIM, "killed; restarts and catches up", ha="center", va="center", color="#9c2f14")
    axes.set_yticks(list(trained), [f"replica {replica}" for replica in trained])
    axes.set(xlim=(-MARGIN_S, back + MARGIN_S), ylim=(REPLICAS - 0.5, -0.5))
    axes.set_xlabel("seconds since kill -9; each mark is a step that the replica has trained")
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False)
    figure.savefig(file, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        draw(*run(Path(scratch)), Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs/failover.svg")
