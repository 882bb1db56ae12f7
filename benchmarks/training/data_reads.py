"""Reads per trained sample in real jobs of two replicas, one of which is killed once.

python -m benchmarks.training.data_reads [--kinds map,iterable,source] [--batch constant] [--no-kill]
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from tests.ftruntime.train.feeds.counted_reads import measure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kinds", default="map,iterable,source")
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--batch", choices=["elastic", "constant"], default="elastic")
    parser.add_argument("--no-kill", action="store_true")
    args = parser.parse_args()
    for kind in args.kinds.split(","):
        if kind not in ("map", "iterable", "source"):
            parser.error(f"--kinds has {kind!r}: choose from map, iterable, source")
        with tempfile.TemporaryDirectory() as folder:
            counts = measure(kind, Path(folder), args.steps, args.ranks, args.batch, not args.no_kill)
        print(
            f"{kind}: {counts['reads'] / counts['samples']:.3f} reads per trained sample; {counts}",
            flush=True,
        )


if __name__ == "__main__":
    main()
