"""FTAR's trial, C++ loop and transport on verbs. Each fault hits replica 2 in the middle of a round."""

import time

import pytest

from .network import NICS
from .ring import Ring

SURVIVORS = (0, 1)


@pytest.fixture(scope="module")
def ring(tmp_path_factory):
    """One ring for all tests, so that replicas 0 and 1 outlive all faults."""
    made = Ring(tmp_path_factory.mktemp("cards"))
    assert made.sums()
    yield made
    for host in made.hosts.values():
        host.call("close")


def accused(reports):
    return {replica for report in reports.values() for replica in report.accused}


def test_a_reported_kill_ends_the_round_and_the_restart_passes_its_first_trial(ring):
    ring.interrupt(ring.hosts[2].kill)
    ring.give_up()
    reports = ring.failures(SURVIVORS)
    assert len(reports) == 2 and not accused(reports)  # a timeout would accuse
    assert ring.sums(SURVIVORS)
    ring.start(2)
    assert ring.sums()
    time.sleep(10)  # the NICs' retries to the dead process run out
    assert ring.sums()


def test_a_silent_kill_is_accused_and_the_restart_passes_its_first_trial(ring):
    ring.interrupt(ring.hosts[2].kill)
    assert accused(ring.failures(SURVIVORS)) == {2}
    assert ring.sums(SURVIVORS)
    ring.start(2)
    assert ring.sums()


def test_a_frozen_member_is_accused_and_spoils_no_sums_when_it_wakes(ring):
    ring.interrupt(ring.hosts[2].freeze)
    assert accused(ring.failures(SURVIVORS)) == {2}
    ring.begin(SURVIVORS)
    ring.hosts[2].thaw()
    assert not ring.failures(SURVIVORS)
    assert ring.failures((2,))
    assert ring.sums()


def test_a_member_whose_cable_was_pulled_sums_again_without_a_restart(ring):
    ring.interrupt(NICS[2].unplug)
    assert len(ring.failures()) == 3
    assert ring.sums(SURVIVORS)
    time.sleep(10)  # the NICs' retries run out, which breaks the connections
    NICS[2].plug_in()
    assert any(ring.sums() for _ in range(4))  # a broken connection may show only when it is used
    assert ring.sums()


def test_a_short_loss_of_packets_spoils_no_sums(ring):
    ring.interrupt(NICS[2].unplug)
    time.sleep(1)
    NICS[2].plug_in()
    ring.failures()  # Soft-RoCE may send the packets again only after the round's timeout (README.md)
    assert ring.sums() or ring.sums()
