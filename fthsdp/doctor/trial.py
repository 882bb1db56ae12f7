"""Runs a small FSDP job on this host with a kill and a hang, and compares it with a run without faults."""

import math
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.launch.ranks.parent_death import bound

from .findings import Finding

NAME: Final = "a job"
JOB_S: Final = 600.0
TOLERANCE: Final = 1e-4  # relative: while a replica is away, the same numbers are added in another order
CPU_RANKS: Final = 2


class RankResult(msgspec.Struct, frozen=True):
    """Holds the final step, the restart count and the final weights of one rank of the doctor's test job."""

    step: int
    life: int
    weights: list[float]


Results = list[list[RankResult]]  # by replica and rank


def trial(gpus: int) -> Finding:
    """Run two replicas, each on half of this host's ``gpus``. The files are kept if the check fails."""
    if gpus == 1:
        return Finding(NAME, "skipped", "it needs two GPUs, one for each replica")
    ranks = gpus // 2 or CPU_RANKS
    folder = Path(tempfile.mkdtemp(prefix="fthsdp-doctor-"))
    try:
        disturbed = _run(folder / "disturbed", ranks, steps=0)
        finding = judge(disturbed, _run(folder / "twin", ranks, disturbed[0][0].step))
    except OSError as error:
        finding = Finding(NAME, "failed", str(error))
    if finding.status == "failed":
        return msgspec.structs.replace(finding, text=f"{finding.text}; its output is in {folder}")
    shutil.rmtree(folder, ignore_errors=True)
    return finding


def _run(folder: Path, ranks: int, steps: int) -> Results:
    """Launch the job, and return its results. Raises OSError."""
    folder.mkdir()
    command = [
        sys.executable,
        "-P",
        "-m",
        "ftruntime.launch",
        "--replicas=2",
        f"--ranks={ranks}",
        "--tries=3",
    ]
    command += ["--", "-m", "fthsdp.doctor.trial_script", str(folder), str(steps)]
    variables = {name: value for name, value in os.environ.items() if name != "FTHSDP_TOKEN"}
    log = folder / "output.txt"
    with log.open("wb") as output:
        try:
            done = subprocess.run(
                bound(command),
                cwd=folder,
                env=variables,
                stdout=output,
                stderr=output,
                timeout=JOB_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise OSError(f"the {folder.name} job has not ended in {JOB_S:g} s") from None
    if done.returncode:
        last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
        raise OSError(f"the {folder.name} job has exited with {done.returncode}: {last_line}")
    files = [[folder / f"{replica}-{rank}.json" for rank in range(ranks)] for replica in range(2)]
    try:
        return [[msgspec.json.decode(file.read_bytes(), type=RankResult) for file in row] for row in files]
    except msgspec.DecodeError:  # JSON has no NaN
        raise OSError(f"the {folder.name} job has ended with weights that are not numbers") from None


def judge(disturbed: Results, twin: Results) -> Finding:
    """Check that the job with injected faults ends with the weights of the fault-free run ``twin``, and that
    replicas restarted only because of those faults."""
    first, second, expected = (
        [w for rank in replica for w in rank.weights] for replica in (*disturbed, twin[0])
    )
    difference = math.dist(first, expected) / math.hypot(*expected)
    lives = [replica[0].life + 1 for replica in disturbed]
    facts = {
        "steps": disturbed[0][0].step,
        "ranks": len(disturbed[0]),
        "lives": lives,
        "difference": difference,
    }
    if first != second:
        return Finding(NAME, "failed", "its two replicas have ended with DIFFERENT weights", facts)
    if difference > TOLERANCE:
        return Finding(
            NAME, "failed", f"its weights differ from the baseline run's by {difference:.1g}", facts
        )
    if lives != [1, 3]:
        text = f"its replicas needed {lives[0]} and {lives[1]} starts, where the two faults explain 1 and 3"
        return Finding(NAME, "failed", text, facts)
    text = (
        f"2 replicas of {facts['ranks']} FSDP ranks trained {facts['steps']} steps through a kill "
        f"and a hang; their weights match a run without faults (relative error {difference:.1g})"
    )
    return Finding(NAME, "ok", text, facts)
