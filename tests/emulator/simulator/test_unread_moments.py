"""A restart in a later run leaves the initial moments unread, and still trains as the plain loop does."""

import json

import pytest

from emulator.simulator.validation import loads

from .jobs import check, fault

pytestmark = pytest.mark.slow

CRASH = fault("crash", rank=[0, 0], point="compute.launch", step=10)
DAMAGE = fault("checkpoint_damaged", point="compute.launch", step=10, damage="torn", position=0)
DONOR_DIES = fault("crash", follows=True, rank=[1, 0], point="donor.send")
GO_BACK = fault("order", follows=True, replica=0, point="start.warm", order="go_back")


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    ("replicas", "every", "faults"),
    [
        (1, 4, [DAMAGE, CRASH]),
        (1, 4, [CRASH, GO_BACK]),
        (2, 4, [CRASH, DONOR_DIES]),
        (2, 50, [CRASH, DONOR_DIES]),
    ],
    ids=["damaged checkpoint", "go-back", "donor dies", "donor dies before any save"],
)
def test_a_restart_that_loses_its_source_gets_whole_moments(simulator, ranks, replicas, every, faults):
    size = {"replicas": replicas, "ranks": ranks}
    launches = [
        {"until": 5, **size},
        {"until": 24, "changes": ["checkpoints_only"], "faults": faults, **size},
    ]
    settings = {"checkpoint_every": every, "on_unreadable": "skip"}
    history = {
        "script": "trainer",
        "launches": launches,
        "settings": settings,
        "habits": ["frozen", "scheduler"],
    }
    outcome = check(simulator, loads(json.dumps(history).encode()))
    if every == 50 or DAMAGE in faults:
        assert any("its initial state" in line for line in outcome.log)
