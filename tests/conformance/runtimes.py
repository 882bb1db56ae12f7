"""Adapters that present jobs of this runtime and of torchft to the conformance suite."""

import os
import signal
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest

from tests.conformance.compared_jobs import Shape, TorchFT
from tests.tools.runtime_suite import Commit, RuntimeConformance, Wish

STREAM = 4000  # samples of a replica that have a place among the parameters: more than any test trains


class Compared:
    """A job of ``tests/conformance/compared_jobs.py``. ``make`` starts one of either system."""

    replicas = streams = 3
    patience_s = 90.0

    def __init__(self, make, wish):
        fails = dict([wish.fails]) if wish.fails else {}
        self._job = make(
            Shape(
                replicas=self.replicas, compute_s=0.03, elements=self.replicas * STREAM, patience=2.0,
                min_replicas=2, fail_at=fails, tell_every=wish.counts, rest_s=0.5,
            )
        )  # fmt: skip

    def commits(self, replica):
        entries = self._job.commits(replica)
        return [Commit(at, step, members, state and state[1]) for at, _, step, members, state in entries]

    def life(self, replica):
        return len(list(self._job.folder.glob(f"{replica}-*.report"))) - 1

    def kill(self, replica):
        self._job.kill(replica)

    def stop(self, replica):
        os.kill(self._job.pid(replica), signal.SIGSTOP)

    def go_on(self, replica):
        os.kill(self._job.pid(replica), signal.SIGCONT)

    def turn(self):
        self._job.turn()

    def close(self):
        self._job.__exit__()


class EitherRuntime(RuntimeConformance):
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
