"""Shrinks one of three replicas from 4 ranks to 3 with ``kill -9``, and lets it grow again.

    python -m benchmarks.training.shrink

Real processes over gloo, with a constant batch. The result is compared with a job in which that replica has 3
ranks in every step, and with plain torch in one process. Ranks are forked, so a restart imports nothing.
"""

import argparse
import itertools
import statistics
import tempfile
from dataclasses import replace
from pathlib import Path

from examples.shrink import transformer
from tests.ftruntime.train.shrink_jobs import (
    Case,
    checked,
    commits,
    difference,
    lives,
    plain,
    run,
    samples_by_step,
    saved,
)

MESHES = {"fsdp": "dp=-1", "tp": "tp=-1", "fsdp+tp": "dp=-1,tp=2"}
TOLERANCE = 1e-4


def stalls(folder: Path) -> None:
    """Return the stalls of replica 0. They include that a constant batch makes its steps longer while replica
    1 is away."""
    applied = {commit.step: commit.at_s for commit in commits(folder) if commit.replica == 0}
    seconds = {step: applied[step] - applied[before] for before, step in itertools.pairwise(sorted(applied))}
    (_, whole), (_, shrunk), (_, grown) = lives(folder)
    usual = statistics.median(seconds[step] for step in whole[1:] + grown[1:])
    smaller = statistics.median(seconds[step] for step in shrunk)
    print(f"  median step: {usual:.2f} s whole, {smaller:.2f} s shrunk")
    for name, last, first in (("shrink", whole[-1], shrunk[0]), ("grow", shrunk[-1], grown[0])):
        longest = max(seconds[step] for step in range(last + 1, first + 1))
        print(
            f"  {name}: away for {applied[first - 1] - applied[last]:.1f} s; the others' longest step "
            f"until it has trained takes {longest:.2f} s, a stall of {max(longest - usual, 0):.2f} s"
        )


def measure(case: Case, folder: Path) -> None:
    killed, always = folder / "killed", folder / "always"
    run(replace(case, kills={(1, 0): (2, 8)}, repair=8), killed)
    print("  replica 1: " + ", ".join(f"{ranks} ranks in steps {s[0]}-{s[-1]}" for ranks, s in lives(killed)))
    if len(lives(killed)) != 3:
        raise SystemExit(f"the job ended before the replica had grown: give more than --steps {case.steps}")
    equality, samples = checked(killed)["invariants"]["equality"], samples_by_step(killed)
    assert [*itertools.chain(*samples)] == list(range(case.steps * len(samples[0]))), "each sample once"
    print(f"  equal bits at each commit: {equality['checked']} checks, {equality['violated']} violated")
    stalls(killed)
    print("  running the job that is always shrunk", flush=True)
    run(replace(case, kills={(1, 0): (2, 1)}, config={"min_replicas": case.replicas}), always)
    assert lives(always) == [(lives(killed)[1][0], list(range(1, case.steps + 1)))]
    checked(always)
    print(f"  parameters have moved by up to {difference(saved(killed), transformer().state_dict()):.1e}")
    for name, other in (("that job", saved(always)), ("one plain process", plain(samples))):
        print(f"  largest difference from {name}: {difference(saved(killed), other):.1e}")
        assert difference(saved(killed), other) < TOLERANCE


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layouts", nargs="+", choices=MESHES, default=["fsdp", "tp"])
    parser.add_argument("--steps", type=int, default=40)
    arguments = parser.parse_args()
    for name in arguments.layouts:
        print(f"{name}: 3 replicas of 4 ranks, {arguments.steps} steps", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            measure(Case(MESHES[name], arguments.steps, accumulation=4), Path(folder))


if __name__ == "__main__":
    main()
