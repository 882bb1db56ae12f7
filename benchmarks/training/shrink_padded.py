"""Shrinks a tensor-parallel group of 8 ranks to 7 with ``kill -9``, by padding, and lets it grow again.

    python -m benchmarks.training.shrink_padded

Two replicas run over gloo under the real launcher. The result is compared with plain torch in one process.
"""

import argparse
import tempfile
from pathlib import Path

from tests.ftruntime.train import shrink_jobs as jobs
from tests.ftruntime.train.padded_model import Model, as_model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--steps", type=int, default=40)
    arguments = parser.parse_args()
    ranks = arguments.ranks
    case = jobs.Case("tp=-1", arguments.steps, ranks, 2, kills={(1, 0): (3, 3)}, repair=8, patient=True)
    print(f"2 replicas of {ranks} ranks, {case.steps} steps", flush=True)
    with tempfile.TemporaryDirectory() as temporary, as_model(Model, ranks):
        folder = Path(temporary) / "job"
        jobs.run(case, folder)
        lives = jobs.lives(folder)
        print("replica 1: " + ", ".join(f"{count} ranks in steps {s[0]}-{s[-1]}" for count, s in lives))
        equality = jobs.checked(folder)["invariants"]["equality"]
        print(f"equal bits at each commit: {equality['checked']} checks, {equality['violated']} violated")
        saved = jobs.saved(folder)
        print(f"parameters have moved by up to {jobs.difference(saved, Model(ranks).state_dict()):.1e}")
        apart = jobs.difference(saved, jobs.plain(jobs.samples_by_step(folder)))
        print(f"largest difference from one plain process: {apart:.1e}")
        assert [count for count, _ in lives] == [ranks, ranks - 1, ranks] and apart < 1e-4


if __name__ == "__main__":
    main()
