"""The conformance suite for runtimes on this one and on torchft, side by side (CONTRIBUTING.md).

    TORCHFT_PYTHON=PATH pytest benchmarks/suites/runtimes.py --conformance-report=report
    fthsdp conformance matrix report/report.json

PATH is an interpreter that has torchft. A test that torchft fails says what it does not promise; its own
documentation says as much of exactly-once.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest

from benchmarks.comparison.jobs import Ours, TorchFT
from conformance.runtime import RuntimeConformance, Wish
from tests.conformance.runtimes import Compared


class _Either(RuntimeConformance):
    capabilities = frozenset({"fails", "stops"})
    system: ClassVar[Any]

    @pytest.fixture
    def train(self) -> Iterator[Callable[[Wish], Compared]]:
        python, jobs = os.environ.get("TORCHFT_PYTHON", ""), []
        if self.system is TorchFT and not python:
            pytest.skip("TORCHFT_PYTHON names no interpreter that has torchft")

        def start(wish: Wish) -> Compared:
            jobs.append(Compared(lambda shape: self.system(shape, python), wish))
            return jobs[-1]

        yield start
        for job in jobs:
            job.close()


class TestFthsdp(_Either):
    system = Ours


class TestTorchft(_Either):
    system = TorchFT
