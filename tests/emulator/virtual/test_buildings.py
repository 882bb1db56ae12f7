"""Emulated jobs in several buildings: the ring's crossings, the sources of a state, and the shared link."""

import pytest

from faultinject.checker.faults import touched
from faultinject.vocabulary import Crash, Partition

from .whole_job import run

SIX = {"replicas": 6, "ranks_per_replica": 1, "buildings": 3, "restart_seconds": 30.0, "min_replicas": 2}


def crossings(ran):
    """The numbers of links between buildings in the rings of all training plans."""
    building = ran.emulation.network.topology.building
    counts = set()
    for plan in filter(lambda plan: plan["contributors"], ran.plans):
        ring = [building(member[0]) for member in plan["contributors"]]
        counts.add(sum(own != ring[index - 1] for index, own in enumerate(ring)))
    return counts


def sources(ran, replica):
    fetches = [c for plan in ran.plans if plan["base_step"] for c in plan["catchers"] if c[0] == replica]
    return [set(catcher[3]) for catcher in fetches if catcher[3]]


@pytest.mark.parametrize("mode", ["tap", "zeros"])
@pytest.mark.parametrize("fidelity", ["fingerprint", pytest.param("tensor", marks=pytest.mark.slow)])
def test_each_building_is_entered_once_and_the_state_comes_from_the_same_building(mode, fidelity):
    ran = run([Crash(replica=1, step=3, phase="backward")], catch_up=mode, fidelity=fidelity, **SIX)
    assert ran.result.ok, ran.result.failures
    assert len(ran.plans[-1]["contributors"]) == 6
    assert crossings(ran) == {3}
    assert sources(ran, 1) and all(donors == {4} for donors in sources(ran, 1))


def test_recovering_replicas_that_send_zeros_stand_in_their_own_buildings():
    faults = [Crash(replica=0, step=3, phase="backward"), Crash(replica=2, step=3, phase="backward")]
    ran = run(faults, catch_up="zeros", **SIX | {"replicas": 8, "buildings": 4})
    assert ran.result.ok, ran.result.failures
    building = ran.emulation.network.topology.building
    fetching = [
        p for p in ran.plans if p["contributors"] and [bool(c[3]) for c in p["catchers"]] == [True] * 2
    ]
    assert fetching
    for plan in fetching:
        ring = plan["contributors"] + plan["catchers"]
        assert [building(member[0]) for member in ring] == [2, 1, 1, 3, 3, 0, 0, 2]


def test_a_replica_that_cannot_reach_the_nearest_source_fetches_from_others():
    cut = Partition(groups=((1,), (4,)), at=75.0, duration=10_000.0)
    ran = run([Crash(replica=1, step=3, phase="backward"), cut], steps=20, **SIX)
    assert ran.result.ok, ran.result.failures
    assert sources(ran, 1)[0] == {4} and sources(ran, 1)[-1] - {4}
    assert any(replica == 1 and what == "fetched" for _, replica, what, _, _ in ran.notes)


def test_the_shared_link_slows_a_ring_by_number_twice_as_much_as_one_by_place():
    job = SIX | {"ranks_per_replica": 2, "steps": 4}
    free = run(**job)
    by_place, by_number = (run(uplink_gbps=0.05, ring_by_place=flag, **job) for flag in (True, False))
    assert (crossings(by_place), crossings(by_number)) == ({3}, {6})
    one_crossing_s = 4 * 2 * (2 * 5 / 6 * (4 << 20)) * 8 / 0.05e9  # steps x ranks x bytes on a link
    lost_s = [ran.emulation.now - free.emulation.now for ran in (by_place, by_number)]
    assert lost_s == pytest.approx([one_crossing_s, 2 * one_crossing_s], rel=0.1)


def test_the_shortcuts_give_the_same_trace_with_a_shared_link():
    job = SIX | {"ranks_per_replica": 4, "uplink_gbps": 1.0, "catch_up": "zeros", "steps": 8}
    faults = [Crash(replica=1, step=2, phase="backward")]
    assert run(faults, **job).trace_hash == run(faults, careful=True, **job).trace_hash


@pytest.mark.parametrize(("target", "who"), [({"building": 1}, {1, 4}), ({"link": ((0, 0), (3, 0))}, {0, 3})])
def test_the_checker_excuses_only_the_replicas_of_a_building_or_link(target, who):
    ran = run([Partition(**target, step=3, phase="backward", duration=5.0)], **SIX)
    assert ran.result.ok, ran.result.failures
    assert [touched(entry[2]) for entry in ran.of("fault")] == [who]
