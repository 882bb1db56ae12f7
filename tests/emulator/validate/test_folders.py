"""A job's figures come from the folders of a rehearsal and of a real run, and typed values win over both."""

from __future__ import annotations

import msgspec
import pytest

from emulator.config.settings import RunSettings
from emulator.emulation import Emulation
from emulator.rehearsal.planning import FILE, Planning
from faultinject import Schedule
from faultinject.vocabulary import Crash, Drain
from fthsdp.selftest.fuzz.run import Names
from fthsdp.validate.job import GIB
from fthsdp.validate.job_file import read_job
from fthsdp.validate.real_run import MeasuredRun, measure_log
from fthsdp.validate.sizes import gpu_bytes, sizes
from ftruntime.protocol.config import JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError

STEP = "model.step=12s"
PLANNING = Planning(
    problem="",
    gpus_per_host=4,
    memory_bytes=80 * GIB,
    peak_bytes=30 * GIB,
    state_bytes=3 * GIB,
    gradient_bytes=GIB,
    timeout_factor=2.0,
)


def _folder(path, planning=None):
    (path / "journals").mkdir(parents=True)
    factor = planning.timeout_factor if planning else 1
    timeouts = Timeouts(*(factor * seconds for seconds in msgspec.structs.astuple(Timeouts())))
    config = JobConfig(replicas=2, ranks_per_replica=64, microbatch=8, timeouts=timeouts)
    (path / "journals/job.json").write_bytes(msgspec.json.encode(config))
    if planning:
        (path / FILE).write_bytes(msgspec.json.encode(planning))
    return path


def test_a_rehearsal_gives_layout_and_memory(tmp_path):
    job = read_job(_folder(tmp_path, PLANNING), settings=[STEP, "cluster.gpus=512"])
    assert (job.layout.replicas, job.ranks_per_replica, job.cluster.gpus_per_host) == (8, 64, 4)
    assert (sizes(job).state, sizes(job).gradients) == (3 * GIB, GIB)
    assert gpu_bytes(job) == 30 * GIB + sizes(job).slots
    assert job.runtime.timeouts["round"] == Timeouts().round
    keys = ("model.parameters", "model.activations_gib", "model.step_seconds", "failures.repair_hours")
    assert [job.source_of(key).kind for key in keys] == ["measured", "predicted", "typed", "default"]


def test_a_predicted_step_is_used_only_for_replicas_of_the_rehearsed_size(tmp_path):
    folder = _folder(tmp_path, msgspec.structs.replace(PLANNING, step_seconds=7.0))
    job = read_job(folder)
    assert (job.model.step_seconds, job.source_of("model.step_seconds").kind) == (7, "predicted")
    with pytest.raises(ConfigError, match="has no step time for replicas of 128 GPUs"):
        read_job(folder, settings=["layout.ranks_per_replica=128"])


def test_a_typed_value_wins_and_the_report_names_the_other(tmp_path):
    (tmp_path / "job.yaml").write_text("model: {step: 9 s, activations: 10 GB}\n")
    job = read_job(tmp_path / "job.yaml", [_folder(tmp_path / "rehearsal", PLANNING)])
    assert (
        job.model.activations_gib == 10
        and "in place of 26 GiB, predicted" in job.source_of("model.activations_gib").note
    )


def test_a_measured_value_that_a_typed_one_replaces_has_its_unit(tmp_path, monkeypatch):
    measured = MeasuredRun(86_400, steps=900, step_seconds=11, failures=4, restarts=4, restart_seconds=95.0)
    monkeypatch.setattr("fthsdp.validate.folders.measure_run", lambda folder: measured)
    job = read_job(_folder(tmp_path), settings=["failures.restart=10min", "failures.mtbf=2h"])
    assert job.source_of("failures.restart_seconds").note.startswith("in place of 95 s, measured")
    assert job.source_of("failures.mtbf_minutes").note.startswith("in place of 360 min, measured")


def test_a_real_run_gives_its_times_and_its_failure_rate_scaled_to_the_job(tmp_path, monkeypatch):
    measured = MeasuredRun(86_400, steps=900, step_seconds=11, failures=4, restarts=4, restart_seconds=95)
    monkeypatch.setattr("fthsdp.validate.folders.measure_run", lambda folder: measured)
    rehearsal = _folder(tmp_path / "rehearsal", msgspec.structs.replace(PLANNING, step_seconds=7.0))
    job = read_job(_folder(tmp_path / "run"), [rehearsal], ["layout.replicas=8"])
    assert (job.model.step_seconds, job.failures.restart_seconds, job.failures.mtbf_minutes) == (11, 95, 90)
    assert sizes(job).gradients == GIB and job.source_of("failures.mtbf_minutes").kind == "predicted"


def test_the_times_measured_in_a_log_are_those_that_the_job_had():
    settings = RunSettings(replicas=3, ranks_per_replica=1, steps=60, step_seconds=10, restart_seconds=100)
    faults = (Crash(replica=1, at=155.0), Crash(replica=2, at=382.0))
    entries = []
    Emulation(settings, Schedule(job=settings.shape(), faults=faults), entries.append, corpus=Names()).run()
    found = measure_log(entries)
    assert (found.failures, found.restarts) == (2, 2) and found.step_seconds == pytest.approx(10.2, abs=0.1)
    assert found.restart_seconds == pytest.approx(100, abs=12)


@pytest.mark.parametrize("preempted, failures", [((1,), 2), ((0, 1, 2), 1)])
def test_a_job_that_is_preempted_as_a_whole_has_not_failed_and_its_wait_is_no_restart(preempted, failures):
    settings = RunSettings(replicas=3, ranks_per_replica=1, steps=60, step_seconds=10, restart_seconds=100)
    away_s = 100.0 if len(preempted) == 1 else 3000.0
    drains = (Drain(replica=replica, at=355.0, duration=away_s, sigterm=True) for replica in preempted)
    schedule = Schedule(job=settings.shape(), faults=(Crash(replica=2, at=55.0), *drains))
    entries = []
    Emulation(settings, schedule, entries.append, corpus=Names()).run()
    found = measure_log(entries)
    assert (found.failures, found.restarts) == (failures, failures)
    assert found.restart_seconds < 250 and 600 < found.seconds < 900


def test_the_pause_between_a_finished_job_and_its_next_launch_is_neither_failure_nor_training():
    settings = RunSettings(replicas=2, ranks_per_replica=1, steps=10, step_seconds=10)
    entries = []
    Emulation(settings, Schedule(job=settings.shape()), entries.append, corpus=Names()).run()
    whole = measure_log(entries)
    middle = [number for number, entry in enumerate(entries) if entry[0] == "head"][6]
    now = entries[middle - 1][1]
    relaunch = [(kind, now, replica, 1) for kind in ("over", "register") for replica in (0, 1)]
    later = [(kind, at + 3000, *fields) for kind, at, *fields in entries[middle:]]
    found = measure_log([*entries[:middle], *relaunch, *later])
    assert (found.failures, found.restarts) == (0, 0) and found.seconds == pytest.approx(
        whole.seconds, abs=11
    )


@pytest.mark.parametrize(
    "change, settings, said",
    [
        ({}, [], "has no step time for replicas of 64 GPUs; type one, as --set model.step=20s"),
        ({"problem": "did not pass"}, [STEP], "did not pass"),
        ({"format": 2}, [STEP], "format 2 is newer than 1"),
        ({}, [STEP, "replicas=3"], "--set replicas=3 does not fit"),
        ({}, [STEP, "layout.replica=3"], "--set layout.replica=3: layout.replica is no setting"),
        ({}, [STEP, "plan.days=-1"], "with --set: plan.days -1 does not fit"),
    ],
)
def test_what_is_missing_or_wrong_is_refused(tmp_path, change, settings, said):
    with pytest.raises(ConfigError, match=said):
        read_job(_folder(tmp_path, msgspec.structs.replace(PLANNING, **change)), settings=settings)
