"""The simulator's child process, which also records the branches that each history takes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import coverage

FOLDERS: Final = ("launch", "driver", "checkpoints", "ftar", "train/feeds")


@contextmanager
def recording(file: str) -> Iterator[None]:
    include = [f"*/ftruntime/{folder}/*" for folder in FOLDERS]
    tracer = coverage.Coverage(file, branch=True, concurrency="greenlet", include=include, config_file=False)
    with tracer.collect():
        yield
    tracer.save()


if __name__ == "__main__":
    from emulator.simulator.server import serve

    serve(sys.argv[2], partial(recording, sys.argv[1]))
