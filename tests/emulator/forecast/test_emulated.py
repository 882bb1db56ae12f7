"""Tests that two ranks can represent a replica: failures cost the same time as with all ranks."""

import msgspec
import pytest

import faultinject
from emulator.forecast.emulated import (
    RANKS,
    _silent_first,
    faults_of,
    moved,
    mtbf_seconds,
    settings_of,
    silent_host_seconds,
)
from emulator.fuzz.run import Names
from emulator.virtual.emulation import Emulation
from emulator.virtual.results.run_folder import RunDir
from faultinject.vocabulary import Crash, Hang
from tests.forecast_inputs import parse_job, watch

JOB = parse_job("""
cluster: {gpus: 96}
model: {parameters: 7e9}
layout: {replicas: 4}
failures: {mtbf_minutes: 4, restart_seconds: 90}
run: {hours: 0.25}
""")


def _lost(settings, faults):
    entries = []
    Emulation(settings, faults, entries.append, corpus=Names()).run()
    history, stalls = watch(entries, settings.steps)
    return history, stalls


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1])
def test_two_representative_ranks_lose_the_same_time_as_all_ranks(seed):
    few = settings_of(JOB, seed)
    whole = msgspec.structs.replace(few, ranks_per_replica=JOB.ranks_per_replica, fold=False)
    drawn = faultinject.interruptions(JOB.shape, seed=seed, mtbf_seconds=mtbf_seconds(JOB))
    history, stalls = _lost(few, faults_of(JOB, seed))
    full_history, full = _lost(whole, _silent_first(drawn, silent_host_seconds(JOB)))
    assert few.ranks_per_replica == RANKS and whole.ranks_per_replica == 24
    assert len(history.strikes) == len(full_history.strikes) >= 3
    assert stalls.effective == pytest.approx(full.effective, abs=0.002)
    assert stalls.lost == pytest.approx(full.lost, abs=0.5)
    assert history.catch_ups == pytest.approx(full_history.catch_ups, abs=0.5)


def test_a_stored_run_is_replayed_with_the_settings_that_it_had(tmp_path):
    settings = settings_of(JOB, 0)
    assert RunDir.create(tmp_path / "run", settings).settings().job_config() == settings.job_config()


@pytest.mark.parametrize(
    "fault, place",
    [
        (Crash(rank=(3, 0), at=1.0), {"rank": (3, 0)}),
        (Crash(rank=(3, 4711), at=1.0), {"rank": (3, 1)}),
        (Crash(host=(3, 0), at=1.0), {"host": (3, 0)}),
        (Crash(host=(3, 9), at=1.0), {"rank": (3, 1), "host": None}),
        (Crash(rack=(3, 9), at=1.0), {"rank": (3, 1), "rack": None}),
        (Crash(building=2, at=1.0), {"building": 2}),
        (Hang(rank=(0, 5), at=1.0), {"rank": (0, 1)}),
    ],
)
def test_a_fault_is_moved_to_the_representative_of_its_rank(fault, place):
    found = moved(fault)
    assert {name: getattr(found, name) for name in place} == place and found.at == fault.at
