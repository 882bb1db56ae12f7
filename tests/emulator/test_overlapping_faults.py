"""The end of one fault leaves another on the same target in effect."""

from __future__ import annotations

from functools import partial

import pytest

from faultinject.vocabulary import Pause, Slow, StoreSlow, Zombie

from .whole_job import run


def times(kind, *faults):
    ran = run(faults, steps=8)
    assert ran.result.failures == []
    return [entry[1] for entry in ran.of(kind)]


@pytest.mark.slow
@pytest.mark.parametrize("slow", [partial(Slow, rank=(1, 1)), StoreSlow], ids=["slow", "store_slow"])
def test_factors_multiply_while_faults_overlap(slow):
    nested = slow(at=10.0, duration=120.0, factor=1.25), slow(at=40.0, duration=30.0, factor=1.5)
    in_turn = (
        slow(at=10.0, duration=30.0, factor=1.25),
        slow(at=40.0, duration=30.0, factor=1.875),
        slow(at=70.0, duration=60.0, factor=1.25),
    )
    assert times("head", *nested) == times("head", *in_turn) != times("head", *in_turn[:2])


@pytest.mark.parametrize(
    "long",
    [Pause(replica=1, at=31.0, duration=25.0), Zombie(replica=1, at=31.0, delay=90.0)],
    ids=["pause", "zombie"],
)
def test_a_process_resumes_when_its_last_pause_ends(long):
    assert times("head", Pause(replica=1, at=30.999, duration=1.0), long) == times("head", long)
