"""The end of one fault leaves another on the same target in effect."""

from functools import partial

import pytest

from faultinject.vocabulary import Pause, Slow, StoreSlow, Zombie

from .whole_job import run


def times(kind, *faults):
    ran = run(faults, steps=8)
    assert ran.result.failures == []
    return [entry[1] for entry in ran.of(kind)]


@pytest.mark.slow
def test_a_devices_factors_multiply_while_faults_overlap():
    """No faults follow each other here, since a fault does not slow a pass that was queued before it."""
    slow = partial(Slow, rank=(1, 1))
    outer, inner = slow(at=10.0, duration=120.0, factor=1.25), slow(at=40.0, duration=30.0, factor=1.25)
    twice = times("head", outer, inner, inner)
    assert twice == times("head", outer, slow(at=40.0, duration=30.0, factor=1.25**2))
    assert twice != times("head", outer, inner)
    assert twice != times("head", slow(at=10.0, duration=60.0, factor=1.25), inner, inner)


@pytest.mark.slow
def test_factors_multiply_while_faults_overlap():
    nested = StoreSlow(at=10.0, duration=120.0, factor=1.25), StoreSlow(at=40.0, duration=30.0, factor=1.5)
    in_turn = (
        StoreSlow(at=10.0, duration=30.0, factor=1.25),
        StoreSlow(at=40.0, duration=30.0, factor=1.875),
        StoreSlow(at=70.0, duration=60.0, factor=1.25),
    )
    assert times("head", *nested) == times("head", *in_turn) != times("head", *in_turn[:2])


@pytest.mark.parametrize(
    "long",
    [Pause(replica=1, at=31.0, duration=25.0), Zombie(replica=1, at=31.0, delay=90.0)],
    ids=["pause", "zombie"],
)
def test_a_process_resumes_when_its_last_pause_ends(long):
    assert times("head", Pause(replica=1, at=30.999, duration=1.0), long) == times("head", long)
