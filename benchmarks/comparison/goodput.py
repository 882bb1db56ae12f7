"""Measures the seconds of training that one fault costs under fthsdp, torchft and torchrun.

    python -m benchmarks.comparison.goodput --torchft-python PATH
    python -m benchmarks.comparison.goodput --replicas 1 --only step host      writes no page

It needs unshare, nsenter and ip, and an idle machine for 15 minutes a trial.
No packet leaves a job's namespaces.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path
from statistics import median

import psutil

from benchmarks.pages import machine, markdown, versions, write_measured

from . import goodput_trial
from .goodput_trial import Settings

FAULTS = {
    "kill": "a rank is killed",
    "hang": "a rank hangs",
    "coordinator": "the coordinator is killed",
    "freeze": "a rank freezes",
    "host": "a host is lost",
}
JOBS = {
    "fthsdp, 3 replicas": Settings("fthsdp", 3),
    "torchft": Settings("torchft", 3, timeout_s=30),
    "torchft, tuned": Settings("torchft", 3, timeout_s=10, quorum_retries=100),
    "fthsdp, 1 replica": Settings("fthsdp", 1),
    "torchrun": Settings("torchrun", 1, timeout_s=100),
}
STAGGER_S = 25.0  # between the jobs' starts, so that their imports and faults do not coincide
NAMESPACES = "unshare --user --map-root-user --net --pid --fork --kill-child --mount-proc".split()


def run_trial(settings: Settings, number: int, folder: Path) -> dict[str, float]:
    """Return the seconds of a step and of each fault. The faults hit the job's rank ``number``."""
    folder.mkdir()
    (folder / "settings.json").write_text(json.dumps(settings._asdict()))
    # The shell stays as process 1, which reaps the orphans of killed services.
    trial = ["bash", "-c", '"$@"; exit', "-", sys.executable, goodput_trial.__file__, str(number)]
    command = ["setpriv", "--pdeathsig", "KILL", *NAMESPACES, *trial]
    subprocess.run(command, cwd=folder, env=os.environ | {"TMPDIR": str(folder)}, check=True)
    seconds: dict[str, float] = json.loads((folder / "seconds.json").read_text())
    return seconds


def table(results: dict[str, list[dict[str, float]]], keys: list[str]) -> str:
    def cell(seconds: list[float], digits: int) -> str:
        return f"{median(seconds):.{digits}f} ({min(seconds):.{digits}f} to {max(seconds):.{digits}f})"

    rows = []
    for key, name in {"step": "a step without a fault, alone", **FAULTS}.items():
        columns = ([trial[key] for trial in trials] for trials in results.values())
        if key in keys:
            rows.append([name, *(cell(seconds, 3 if key == "step" else 1) for seconds in columns)])
    return markdown(["seconds", *results], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--torchft-python", type=os.path.abspath, help="with torchft and wandb")
    parser.add_argument("--replicas", type=int, choices=(1, 3), help="only the jobs with so many")
    parser.add_argument("--only", nargs="+", choices=["step", *FAULTS], help="only these rows")
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--page", type=Path, default=Path(__file__).with_suffix(".md"))
    given = parser.parse_args()
    jobs = [name for name, settings in JOBS.items() if given.replicas in (None, settings.replicas)]
    keys = given.only or ["step", *FAULTS]
    faults = tuple(fault for fault in FAULTS if fault in keys)
    python = given.torchft_python or sys.executable
    if "torchft" in jobs and subprocess.run([python, "-c", "import torchft, wandb"], check=False).returncode:
        parser.error("--torchft-python needs torchft-nightly, wandb and opentelemetry-sdk==1.43.*")
    logs = Path(tempfile.mkdtemp(prefix="goodput-"))
    print(f"the logs go to {logs}", flush=True)

    def settings_of(name: str) -> Settings:
        settings = JOBS[name]
        return settings._replace(python=python) if settings.system == "torchft" else settings

    def run_job(name: str) -> list[dict[str, float]]:
        if not faults:
            return [{} for _ in range(given.trials)]
        index, settings = jobs.index(name), settings_of(name)._replace(faults=faults)
        time.sleep(STAGGER_S * (len(jobs) - 1 - index))  # the last job takes longest
        trials = []
        for number in range(given.trials):
            trials.append(run_trial(settings, number, logs / f"{index}-{number}"))
            print(name, *(f"{key} {value:.2f} s" for key, value in trials[-1].items()), sep="; ", flush=True)
        return trials

    busy_before = psutil.cpu_percent(interval=2)
    with ThreadPoolExecutor(len(jobs)) as pool:
        results = dict(zip(jobs, pool.map(run_job, jobs), strict=True))
    busy = psutil.cpu_percent()
    for number in range(given.trials):  # one job at a time, since others would lengthen its steps
        for index, name in enumerate(jobs if "step" in keys else ()):
            results[name][number] |= run_trial(settings_of(name), number, logs / f"{index}-{number}-alone")
            print(f"{name}, alone; step {results[name][number]['step']:.3f} s", flush=True)
    if given.only or given.replicas:
        return print(table(results, keys))
    facts = (
        f"{date.today()}; {machine()}. {versions(python, 'torchft-nightly')}. The cores were "
        f"{busy_before:.0f} % busy before the run, and {busy:.0f} % during the faults. "
        f"A cell has the median and the range of {given.trials} trials."
    )
    write_measured(given.page, f"{facts}\n\n{table(results, keys)}")


if __name__ == "__main__":
    main()
