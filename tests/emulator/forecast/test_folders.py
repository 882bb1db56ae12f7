"""A job's figures come from the folders of a rehearsal and of a real run, and typed values win over both."""

from datetime import date

import msgspec
import pytest
from pytest import approx

from emulator.dry_run.planning import FILE, Caveat, ModelSize, Pause, Planning, Seeking
from emulator.forecast.answer import refused
from emulator.forecast.capacity import capacity
from emulator.forecast.first_screen import decision
from emulator.forecast.job import GIB, Data, Evaluation
from emulator.forecast.job_file import read_job
from emulator.forecast.real_run import MeasuredRun, measure_log
from emulator.forecast.sizes import checkpoint_bytes, gpu_bytes, sizes
from emulator.fuzz.run import Names
from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from faultinject import Schedule
from faultinject.vocabulary import Crash, Drain
from ftruntime.protocol.config import Ftar, JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from tests.forecast_inputs import parse_job

STEP = "model.step=12s"
PLANNING = Planning(
    problem="",
    gpus_per_host=4,
    memory_bytes=80 * GIB,
    peak_bytes=30 * GIB,
    state_bytes=3 * GIB,
    gradient_bytes=GIB,
    timeout_factor=2.0,
    model=ModelSize(16 * GIB, 16 * GIB, 192 * GIB),
)


def _folder(path, planning=None, **settings):
    (path / "journals").mkdir(parents=True)
    factor = planning.timeout_factor if planning else 1
    timeouts = Timeouts(*(factor * seconds for seconds in msgspec.structs.astuple(Timeouts())))
    config = JobConfig(replicas=2, ranks_per_replica=64, microbatch=8, timeouts=timeouts, **settings)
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


def _laid_out(parts, trained=1.0, **more):
    """The planning of 1,024M parameters with AdamW, which 64 ranks hold in so many ``parts``."""
    state = int(1024e6 * (4 + 8 * trained))
    model = ModelSize(1_024_000_000, int(1024e6 * trained), state)
    shares = {"state_bytes": state // parts, "gradient_bytes": int(4 * 1024e6 * trained) // parts}
    return msgspec.structs.replace(PLANNING, model=model, step_seconds=2.0, **shares, **more)


@pytest.mark.parametrize("trained", [1.0, 0.01])
@pytest.mark.parametrize("parts, twice_as_large, small", [(1, 1, 1), (8, 8, 4), (32, 32, 4), (64, 128, 4)])
def test_a_model_counts_once_and_keeps_its_sharding(tmp_path, trained, parts, twice_as_large, small):
    planning = _laid_out(parts, trained)
    job = read_job(_folder(tmp_path, planning))
    assert (job.model.parameters, checkpoint_bytes(job)) == (1024e6, approx(planning.model.state_bytes))
    assert sizes(job)[:2] == approx((planning.state_bytes, planning.gradient_bytes))
    for ranks, others in ((128, twice_as_large), (4, small)):
        other = read_job(tmp_path, settings=[STEP, f"layout.ranks_per_replica={ranks}"])
        assert sizes(other).state == approx(planning.model.state_bytes / others)
    assert sizes(read_job(tmp_path, settings=["model.parameters=2048M"])).state == approx(
        2 * sizes(job).state
    )


def test_the_memory_is_that_of_the_dry_run_and_fits_if_that_did(tmp_path):
    memory = {"needed_bytes": 79 * GIB, "host_needed_bytes": 500 * GIB, "host_memory_bytes": 512 * GIB}
    job = read_job(_folder(tmp_path, _laid_out(8, **memory)))
    assert [(check.used, check.limit, check.ok) for check in capacity(job)[:2]] == [
        (79, 80, True), (500, 512, True)
    ]  # fmt: skip
    assert not capacity(read_job(tmp_path, settings=["accept.memory_share=95%"]))[0].ok
    assert capacity(read_job(tmp_path, settings=["model.step=1s"]))[1].used == 500
    assert not capacity(read_job(tmp_path, settings=["layout.replicas=4"]))[1].ok  # more may recover at once


def test_a_leak_is_judged_by_the_planned_steps(tmp_path):
    _folder(tmp_path, _laid_out(8, needed_bytes=30 * GIB, growth_bytes=GIB // 1024, steps=40_000))
    assert capacity(read_job(tmp_path))[0].ok
    check = capacity(read_job(tmp_path, settings=["plan.days=2"]))[0]
    assert not check.ok and "step 51,200 of 86,400" in check.why


@pytest.mark.parametrize("steps, days", [(None, 30), (4, 30), (43_200, 1), (10**9, 30)])
def test_the_job_lasts_as_long_as_a_script_that_was_not_shortened(tmp_path, steps, days):
    assert read_job(_folder(tmp_path, _laid_out(1, steps=steps))).plan.days == days


def test_only_a_real_run_says_how_often_the_job_saves(tmp_path, monkeypatch):
    monkeypatch.setattr("emulator.forecast.folders.measure_run", lambda folder: MeasuredRun(9, 9, 2, 0, 0, 0))
    dry = read_job(_folder(tmp_path / "dry", _laid_out(1), checkpoint_every=2))
    assert (dry.runtime.checkpoint_every, dry.source_of("runtime.checkpoint_every").kind) == (300, "default")
    for number, (saves, every) in enumerate([({"checkpoint_every": 2}, 2), ({"save_minutes": 1.0}, 30)]):
        assert read_job(_folder(tmp_path / str(number), **saves)).runtime.checkpoint_every == every


@pytest.mark.parametrize("parts, state_bytes", [(1, 12), (1, 8), (8, 12), (64, 12), (64, 8)])
def test_a_real_runs_checkpoint_shows_its_sharding(tmp_path, monkeypatch, parts, state_bytes):
    monkeypatch.setattr(
        "emulator.forecast.folders._checkpoint_bytes", lambda path: 1000 * parts * state_bytes
    )
    monkeypatch.setattr("emulator.forecast.folders.measure_run", lambda folder: MeasuredRun(9, 9, 2, 0, 0, 0))
    job = read_job(_folder(tmp_path, ftar=Ftar(buckets=(4000,))))
    assert (job.model.parameters, sizes(job).state, job.seen.warnings) == (
        1000 * parts,
        1000 * state_bytes,
        (),
    )


def test_a_dry_run_that_has_not_counted_the_parameters_says_so_until_they_are_given(tmp_path):
    job = read_job(_folder(tmp_path, msgspec.structs.replace(PLANNING, model=None)), settings=[STEP])
    assert job.source_of("model.parameters").kind == "predicted" and "sharded" in job.seen.warnings[0]
    job = read_job(tmp_path, settings=[STEP, f"model.parameters={GIB // 4}"])
    assert (sizes(job).state, checkpoint_bytes(job), job.seen.warnings) == (3 * GIB, 3 * GIB, ())


def test_a_dry_run_gives_its_seek_its_pauses_and_its_warnings(tmp_path):
    warnings = [Caveat("shapes", "shapes vary"), Caveat("guessed_step", "mostly a guess")]
    seen = {"stream": Seeking(0.5, 900), "pauses": [Pause(100, 3.0), Pause(500, 60.0)], "warnings": warnings}
    job = read_job(_folder(tmp_path, _laid_out(1, **seen)))
    assert (job.data, job.evaluation) == (
        Data(seek_seconds=0.5, epoch_steps=900), Evaluation(duration_seconds=75, every_steps=500)
    )  # fmt: skip
    shown = [text for name, text in decision(refused(job, []), date.today()) if name == "Warning"]
    assert shown == ["the dry run: shapes vary", "the dry run: mostly a guess"]
    assert read_job(tmp_path, settings=[STEP]).seen.warnings == ("the dry run: shapes vary",)


@pytest.mark.parametrize(
    "gpus, replicas, buildings", [(2048, 2, 1), (24_576, 12, 1), (98_304, 12, 4), (65_536, 2, 2)]
)
def test_a_job_has_as_few_buildings_as_hold_it(gpus, replicas, buildings):
    text = f"{{cluster: {{gpus: {gpus}}}, model: {{parameters: 1B}}, layout: {{replicas: {replicas}}}}}"
    assert parse_job(text).shape.buildings_used == buildings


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
    monkeypatch.setattr("emulator.forecast.folders.measure_run", lambda folder: measured)
    job = read_job(_folder(tmp_path), settings=["failures.restart=10min", "failures.mtbf=2h"])
    assert job.source_of("failures.restart_seconds").note.startswith("in place of 95 s, measured")
    assert job.source_of("failures.mtbf_minutes").note.startswith("in place of 360 min, measured")


def test_a_real_run_gives_its_times_and_its_failure_rate_scaled_to_the_job(tmp_path, monkeypatch):
    measured = MeasuredRun(86_400, steps=900, step_seconds=11, failures=4, restarts=4, restart_seconds=95)
    monkeypatch.setattr("emulator.forecast.folders.measure_run", lambda folder: measured)
    dry_run = _folder(tmp_path / "rehearsal", msgspec.structs.replace(PLANNING, step_seconds=7.0))
    job = read_job(_folder(tmp_path / "run"), [dry_run], ["layout.replicas=8"])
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
        ({"format": 3}, [STEP], "format 3 is newer than 2"),
        ({}, [STEP, "replicas=3"], "--set replicas=3 does not fit"),
        ({}, [STEP, "layout.replica=3"], "--set layout.replica=3: layout.replica is no setting"),
        ({}, [STEP, "plan.days=-1"], "with --set: plan.days -1 does not fit"),
    ],
)
def test_what_is_missing_or_wrong_is_refused(tmp_path, change, settings, said):
    with pytest.raises(ConfigError, match=said):
        read_job(_folder(tmp_path, msgspec.structs.replace(PLANNING, **change)), settings=settings)
