"""Trains the same batches with fthsdp and with torch's own HSDP, and compares the parameters bit by bit.

    python -m benchmarks.training.vs_hsdp                  two replicas of two ranks
    python -m benchmarks.training.vs_hsdp --replicas 3     how far apart are they?
    python -m benchmarks.training.vs_hsdp --bfloat16       parameters of two bytes, gradients reduced in four

Both train the model of examples/train_lm.py from equal parameters, each rank on the samples that the runtime
gave it: first over the runtime's connections, then with fully_shard on a mesh of replicas x ranks over gloo.
"""

from __future__ import annotations

import argparse

from tests.train.hsdp import compare


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--replicas", type=int, default=2)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--bfloat16", action="store_true")
    arguments = parser.parse_args()
    found = compare(arguments.replicas, arguments.ranks, arguments.steps, arguments.bfloat16)
    same = (
        "equal to the bit"
        if not found.differing
        else f"{found.differing} differ, by {found.furthest:.2g} at most"
    )
    print(f"{arguments.replicas} x {arguments.ranks}, {found.steps} steps: {found.numbers} numbers, {same}")


if __name__ == "__main__":
    main()
