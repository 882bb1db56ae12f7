"""Which tests come first when several workers of pytest-xdist share the suite.

With ``--dist worksteal`` each worker begins with a block of the tests, and who has finished takes half of
what another one has left. What takes long must not be left for the end, when nothing is left to do beside it.
"""

from __future__ import annotations

from itertools import groupby, islice
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Files, and folders of them, whose tests take seconds each: they compile, or start processes. Longest first.
LONG = (
    "tests/test_compiled.py",
    "tests/gpu",
    "tests/emulator/test_every_kind.py",
    "tests/train",
    "tests/emulator/test_wall_clock.py",
    "tests/emulator/workers",
    "tests/driver",
    "tests/crashtest",
    "tests/emulator/test_folding.py",
    "tests/emulator/test_alike.py",
    "tests/emulator/test_wall_network.py",
    "tests/conformance/test_broken.py",
    "tests/observe",
    "tests/conformance/test_runtime.py",
    "tests/benchmarks",
    "tests/emulator/test_parity.py",
    "tests/stores",
    "tests/ftar",
    "tests/faultinject/test_fuzz_mutants.py",
    "tests/faultinject/test_fuzz_campaign.py",
    "tests/conformance/test_plugin.py",
)


def place(path: Path) -> int:
    """Where the file stands in ``LONG``; behind all of it, if its tests are quick."""
    names = {str(part.relative_to(ROOT)) for part in (path, *path.parents) if part.is_relative_to(ROOT)}
    return next((number for number, name in enumerate(LONG) if name in names), len(LONG))


def dealt(items, workers):
    """``items`` such that each of ``workers`` equal blocks begins with its share of the long files."""
    files = [(place(path), list(group)) for path, group in groupby(items, key=lambda item: item.path)]
    long = [group for _, group in sorted((f for f in files if f[0] < len(LONG)), key=lambda file: file[0])]
    quick = iter([item for at, group in files if at == len(LONG) for item in group])
    found = []
    for worker in range(workers):
        block = [item for group in long[worker::workers] for item in group]
        size = (len(items) - len(found)) // (workers - worker)
        found += [*block, *islice(quick, max(0, size - len(block)))]
    return [*found, *quick]
