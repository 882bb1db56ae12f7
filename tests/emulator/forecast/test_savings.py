"""What this runtime does not lose at a failure, where the published one does: seen on the real protocol.

The comparison of "fthsdp validate" names these tests.
"""

from functools import cache

import pytest

from emulator.fuzz.run import Names
from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from faultinject import Schedule
from faultinject.vocabulary import Crash, Hang
from tests.forecast_inputs import watch

STEP_S, AT = 20.0, 112.0  # the failure: in the middle of a step


@cache
def _run(fault: type = Crash, retention: str = "device"):
    """(history, where the time went, log) of four replicas, one of which fails and comes back."""
    settings = RunSettings(
        replicas=4, ranks_per_replica=2, steps=16, gradient_retention=retention, restart_seconds=60.0
    )
    entries = []
    schedule = Schedule(job=settings.shape(), faults=(fault(rank=(2, 1), at=AT, cause="drill"),))
    Emulation(settings, schedule, entries.append, corpus=Names()).run()
    return *watch(entries, settings.steps), entries


def test_a_crash_is_noticed_at_once():
    """Published: 60 s, the time-out of a collective."""
    assert _run()[1].lost["detect"] < 1.0


def test_a_hang_takes_time_outs_once():
    """Nothing says that a rank hangs: so its neighbours wait for two chunk time-outs, of 15 s here. After
    that its replica stays out of plans until it is restarted."""
    history, stalls, _ = _run(Hang)
    assert 10.0 < stalls.lost["detect"] < 45.0 and len(history.stalls) == 1


def test_a_new_ring_takes_one_write():
    assert _run()[1].lost["reconfigure"] < 1.0


def test_the_step_is_tried_again_without_computing():
    """Published: 20 s, the step once more. So it is here without retained gradients."""
    _, stalls, entries = _run()
    assert stalls.lost["retry"] < 1.0 and any(entry[0] == "reused" for entry in entries)
    again = _run(Crash, "none")[1].lost
    assert again["retry"] > 8.0


def test_a_replica_comes_back_without_a_stall():
    """Published: about 100 s for first-step effects and new communicators."""
    history, stalls, _ = _run()
    (took,) = history.catch_ups
    assert took > STEP_S  # so the others trained on meanwhile
    assert [span.state for span in history.spans if span.replica == 2][-3:] == [
        "down",
        "catching up",
        "training",
    ]
    assert stalls.lost["join"] < 1.0 and sum(stall.seconds for stall in history.stalls) < 1.0


@pytest.mark.parametrize("replica", [0, 1, 3])
def test_the_others_train_on_all_the_time(replica):
    assert [span.state for span in _run()[0].spans if span.replica == replica] == ["catching up", "training"]
