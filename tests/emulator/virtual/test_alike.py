"""Tests that the emulator's shortcuts (lanes that run ahead, and rings in lockstep) leave the trace
unchanged."""

import math
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from emulator.fuzz.run import settings_of
from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from emulator.virtual.engine.kernel import Kernel, Lane
from faultinject import Schedule, loads
from faultinject.fuzz import draw_case
from ftruntime.log.eventlog import EventLog


def careful(job: Emulation) -> None:
    """No lane runs ahead of another."""
    job.kernel.careful = lambda: None


def each(job: Emulation) -> None:
    """Lanes run ahead, and every one by itself."""
    job.kernel.runner = job.kernel.run_each


def alike(job: Emulation) -> None:
    """As it comes: lanes that stand alike run once."""


def run(
    settings: RunSettings, way: Callable[[Emulation], None], faults: Schedule | None = None
) -> tuple[Any, Emulation]:
    log = EventLog(None)
    job = Emulation(settings, faults or settings.load_faults(), log)
    way(job)
    job.run()
    log.close()
    return (log.trace_hash, log.sums(), job.kernel.events, job.messages, job.rounds), job


CLEAN = {
    "one bucket": {"steps": 4, "ranks_per_replica": 40},
    "three buckets of many chunks": {
        "steps": 3,
        "ranks_per_replica": 12,
        "buckets": 3,
        "chunk_mib": 1,
        "slots": 4,
    },
    "two replicas": {"steps": 4, "replicas": 2, "ranks_per_replica": 9, "buckets": 2},
    "one slot": {"steps": 3, "replicas": 4, "ranks_per_replica": 8, "slots": 1},
}
FAULTY = {
    "tap": {"seed": 1},
    "zeros": {"seed": 4, "catch_up": "zeros"},
    "jitter": {"seed": 5, "jitter": 0.05},
    "buckets": {"seed": 7, "buckets": 2, "slots": 2},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CLEAN)
def test_the_trace_is_the_same_with_and_without_lanes_running_ahead(name: str) -> None:
    settings = RunSettings(**CLEAN[name])
    expected, _ = run(settings, careful)
    assert run(settings, each)[0] == expected
    assert run(settings, alike)[0] == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTY)
def test_the_trace_is_the_same_under_faults(name: str) -> None:
    settings = RunSettings(
        steps=15, replicas=6, ranks_per_replica=6, faults="table", mtbf_minutes=1.0, **FAULTY[name]
    )
    expected, job = run(settings, careful)
    assert job.faults_injected, "a run without a fault shows nothing here"
    assert run(settings, each)[0] == expected
    assert run(settings, alike)[0] == expected


FAULTS = {
    "a crash in FTAR": '{"kind": "crash", "rank": [2, 5], "step": 1, "phase": "ftar"}',
    "a crash in FTAR, jitter": '{"kind": "crash", "rank": [2, 5], "step": 1, "phase": "ftar"}',
    "a crash at the vote": '{"kind": "crash", "host": [1, 0], "step": 2, "phase": "vote"}',
    "a link that flaps": '{"kind": "link_flap", "rank": [1, 7], "step": 1, "phase": "ftar", "duration": 30}',
    "a slow link": '{"kind": "slow", "rank": [1, 7], "part": "link", "factor": 3, "at": 15, "duration": 30}',
    "a partition": '{"kind": "partition", "groups": [[0, 1], [2, 3, 4, "store"]], "at": 20.5, "duration": 4}',
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_the_trace_is_the_same_when_a_fault_cuts_lanes_short(name: str) -> None:
    settings = RunSettings(
        steps=4, replicas=5, ranks_per_replica=24, buckets=2, jitter=0.02 if "jitter" in name else 0.0
    )
    schedule = loads(f'{{"schema": 1, "faults": [{FAULTS[name]}]}}', settings.shape())
    expected, _ = run(settings, careful, schedule)
    assert run(settings, each, schedule)[0] == expected
    found, job = run(settings, alike, schedule)
    assert found == expected
    rounds = 1 if "vote" in name else 4  # while a fault waits for a vote, lanes come forward by little
    assert job.alike.folded > rounds * 24, "also in the rounds that the fault hits"


@pytest.mark.slow
def test_positions_with_different_links_do_not_run_in_lockstep() -> None:
    """While nothing is under way their rings look alike; a rack ends between them."""
    settings = RunSettings(
        steps=15, replicas=3, ranks_per_replica=11, buildings=1, slots=5, catch_up="zeros", restart_seconds=60
    )
    crash = '{"schema": 1, "faults": [{"kind": "crash", "rank": [2, 0], "at": 37.4}]}'
    schedule = loads(crash, settings.shape())
    assert run(settings, alike, schedule)[0] == run(settings, each, schedule)[0]


@pytest.mark.slow
def test_a_zombie_in_a_ring_leaves_the_lockstep_trace_unchanged() -> None:
    """Its neighbours go on sending to it, though its replica has other processes."""
    settings = RunSettings(steps=2, replicas=8, ranks_per_replica=8)
    late = '{"kind": "slow", "replica": 1, "factor": 1.005, "at": 0.5, "duration": 30}'
    zombie = '{"kind": "zombie", "replica": 4, "delay": 4.0, "at": 21.09}'
    schedule = loads(f'{{"schema": 1, "faults": [{late}, {zombie}]}}', settings.shape())
    assert run(settings, alike, schedule)[0] == run(settings, each, schedule)[0]


@pytest.mark.slow
@pytest.mark.parametrize("number", range(0, 24, 3))
def test_drawn_faults_leave_the_same_trace(number: int, monkeypatch) -> None:
    """Cases of a campaign, with enough positions for some to follow, and as readily as can be."""
    monkeypatch.setattr("emulator.virtual.shortcuts.lockstep.SHORT", -1)
    monkeypatch.setattr("emulator.virtual.shortcuts.lockstep.FEWEST", 1)
    for case in (draw_case(2319, number + i) for i in range(3)):
        wider = msgspec.structs.replace(
            case, job={**case.job, "ranks_per_replica": 9 + case.job["ranks_per_replica"]}
        )
        found, expected = (run(settings_of(wider), way, wider.schedule)[0] for way in (alike, each))
        assert (found[0], found[3:]) == (expected[0], expected[3:]), wider


AFAR = {
    "a leader that votes last": {"steps": 3, "replicas": 3, "ranks_per_replica": 1, "step_seconds": 19.98067},
    "faults": {"steps": 15, "replicas": 5, "ranks_per_replica": 5, "faults": "table", "mtbf_minutes": 1.0},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", AFAR)
def test_the_trace_is_the_same_when_lanes_stop_at_each_store_event(name: str, monkeypatch) -> None:
    """What a rank of the hub's process does in its lane must not look at what the store is yet to do."""
    settings = RunSettings(checkpoint_every=1, **AFAR[name])
    found, _ = run(settings, alike)
    no_sooner = property(lambda kernel: kernel._far_times[0] if kernel._far_times else math.inf)
    monkeypatch.setattr(Kernel, "felt_from_afar", no_sooner)
    assert run(settings, alike)[0] == found


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_the_trace_is_the_same_when_even_the_shortest_lane_work_is_deferred(name: str, monkeypatch) -> None:
    """Lanes that stand alike are brought there when something touches them, be it long after."""
    settings = RunSettings(steps=4, replicas=5, ranks_per_replica=16)
    schedule = loads(f'{{"schema": 1, "faults": [{FAULTS[name]}]}}', settings.shape())
    expected, _ = run(settings, each, schedule)
    monkeypatch.setattr("emulator.virtual.shortcuts.lockstep.SHORT", -1)
    monkeypatch.setattr("emulator.virtual.shortcuts.lockstep.FEWEST", 1)
    put_off, defer = [], Lane.defer
    monkeypatch.setattr(Lane, "defer", lambda lane, time: (put_off.append(time), defer(lane, time)))
    found, job = run(settings, alike, schedule)
    assert found == expected
    assert len(put_off) > 16, "otherwise this shows nothing"
    assert not job.alike.deferred_lanes and not any(lane.behind for lane in job.lanes)


@pytest.mark.slow
def test_the_trace_is_the_same_when_a_parent_and_its_child_are_both_slow() -> None:
    """A rank with children whose own yes is the last one, and below it another of that kind."""
    settings = RunSettings(steps=4, replicas=4, ranks_per_replica=20, fan_out=2)
    late = '{{"kind": "slow", "rank": [1, {}], "factor": {}, "at": 15, "duration": 50}}'
    faults = f"{late.format(3, 1.0001)}, {late.format(1, 1.0002)}"
    schedule = loads(f'{{"schema": 1, "faults": [{faults}]}}', settings.shape())
    expected, _ = run(settings, careful, schedule)
    assert run(settings, each, schedule)[0] == expected
    assert run(settings, alike, schedule)[0] == expected


@pytest.mark.slow
def test_identical_positions_do_run_in_lockstep() -> None:
    """All but the leader's position and one of each kind of standing; or this saves nothing."""
    _, job = run(RunSettings(steps=4, ranks_per_replica=40), alike)
    assert job.alike.folded > 4 * 40 // 2
    _, job = run(RunSettings(steps=4, ranks_per_replica=40), each)
    assert job.alike.folded == 0


@pytest.mark.slow
def test_each_position_has_its_own_sum() -> None:
    """What is copied is how far the rings are, never what they sum."""
    settings = RunSettings(steps=4, ranks_per_replica=16)
    digests = {}
    for way in (each, alike):
        log = EventLog(None)
        job = Emulation(settings, settings.load_faults(), log)
        way(job)
        job.run()
        digests[way.__name__] = [p.device.digest() for _, p in sorted(job.processes.items())]
    assert digests["each"] == digests["alike"]
    assert len(set(digests["alike"])) == 16, "a state for each position, the same in all replicas"
