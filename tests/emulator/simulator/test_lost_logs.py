"""``fthsdp check`` judges a job whose hosts or store have lost a part of their logs."""

import re

import pytest

from emulator.simulator.reduce import story

from .jobs import check, fault, job

pytestmark = pytest.mark.slow
POWER_LOSS = fault("crash", host=[1, 0], step=4, point="compute.launch")
EMPTIED = fault("store_empty", step=3, point="round.reduced")
FAULTS = {
    "a host": [POWER_LOSS],
    "all hosts": [fault("crash", building=0, step=4, point="compute.launch")],
    "the store": [EMPTIED],
    "the store, after a restart": [fault("crash", rank=[1, 0], step=1, point="compute.launch"), EMPTIED],
    "the store, and then a host": [EMPTIED, POWER_LOSS],
    "the store, before a rollback": [EMPTIED, fault("all_replicas_crash", step=5, point="compute.launch")],
}


@pytest.mark.parametrize("lost", FAULTS)
def test_the_check_names_the_lost_rounds_and_accuses_nobody(simulator, lost):
    outcome = check(simulator, job(*FAULTS[lost], way="nodes", replicas=2, ranks=2, hosts=2, until=12))
    assert not outcome.unexamined
    assert re.search(r'"ok": true.*"unjudged_rounds": \[\[', story(outcome)), story(outcome)
