"""The crash test on real jobs: correct ones pass, and each planted bug is named."""

import contextlib
import dataclasses
import json
import re
import shutil
import sysconfig
import venv
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from conformance.crashtest.faults import read_case
from conformance.crashtest.findings import Aspect
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.session import CrashTest, NotTested
from fthsdp.cli import main
from ftruntime.protocol.errors import ConfigError

pytestmark = pytest.mark.slow
SCRIPTS = Path(__file__).parent / "scripts"
KILL = [{"kind": "job_killed", "step": 7, "point": "apply.begin"}]
LAUNCH = "fthsdp launch --replicas 2 -- converted.py"


@pytest.fixture
def tested(crashtest):
    """Runs a test of one of the scripts without failing, and deletes the runs that it keeps."""
    reports = []

    def test(command, **options):
        reports.append(crashtest(command, **{"folder": SCRIPTS, "check": False, **options}))
        print(reports[-1])
        return reports[-1]

    yield test
    for failure in (failure for report in reports for failure in report.failures):
        shutil.rmtree(failure.output.parents[1], ignore_errors=True)


def findings(report):
    (failure,) = report.failures
    return {finding.aspect: finding for finding in failure.findings}


def test_correct_plain_loop_passes_every_kind_and_leaves_its_folder_alone(tested):
    before = sorted(SCRIPTS.iterdir())
    report = tested("python plain.py", cases=9)
    assert report.ok and report.cases == 9 and not report.unstruck_cases
    unseen = {aspect for aspect in Aspect if report.status(aspect) == "not exercised"}
    assert unseen == {Aspect.EXPORTS, Aspect.SUMS, Aspect.REPLICAS, Aspect.OPERATOR}
    assert sorted(SCRIPTS.iterdir()) == before


@pytest.mark.parametrize(
    ("bug", "aspect", "step", "text"),
    [
        ("optimizer", Aspect.OPTIMIZER, 6, "step of 0.weight is missing"),
        ("scheduler", Aspect.OTHER, 6, "LambdaLR.last_epoch in scheduler is 0, and 6"),
        ("random", Aspect.GENERATORS, 6, "torch's random generator is in another state"),
        ("position", Aspect.SAMPLES, 6, "4 from step 0. In all, 24 samples are repeated and 24 skipped"),
        ("counter", Aspect.GRADIENTS, 6, "although weights and inputs are equal"),
        ("average", Aspect.AVERAGES, 7, "the average of 0.weight (average['0.weight']) differs"),
        ("never-loads", Aspect.LOSS, None, "goes back from step 7 to step 0"),
        ("oldest", Aspect.LOSS, None, "to step 3, although it had a checkpoint of step 6"),
    ],
)
def test_state_that_is_not_restored_is_named_at_its_first_step(tested, bug, aspect, step, text):
    found = findings(tested(f"plain.py {bug}", faults=KILL))
    assert next(iter(found)) == aspect
    assert found[aspect].step == step and text in found[aspect].text


def test_clipping_does_not_hide_a_loss_scale_that_was_not_saved(tested):
    (finding,) = findings(tested("plain.py counter clipping", faults=KILL)).values()
    assert finding.step == 6 and "the gradient of the loss is 0.143 times" in finding.text


def test_job_that_draws_batches_and_ends_no_step_has_stalled(crashtest):
    job = CrashTestJob(("plain.py", "spins"), folder=SCRIPTS)
    with contextlib.closing(CrashTest(job, crashtest.servers)) as test:
        assert test.prepare(runs=1)
        run = test.execute(dataclasses.replace(job, patience_s=2), faults=read_case(KILL))
        assert "the job stands still" in test.judge_run(run).findings[0].text


def test_fault_that_finds_no_occasion_is_not_counted_as_tested(tested):
    late = {"kind": "disk_full", "rank": [0, 0], "duration": 1e-6, "step": 7, "point": "apply.begin"}
    report = tested("plain.py", faults=[late])
    assert report.is_vacuous and report.status(Aspect.END) == "not exercised"
    report = tested("plain.py", faults=[late, {**KILL[0], "step": 10}])
    assert report.summary() == "0 of 1 cases passed; in 1 a fault never took effect"


def test_wrong_rate_is_not_hidden_by_an_earlier_difference(tested):
    report = tested("plain.py random scheduler", faults=KILL, allow="random generator")
    assert "lr of 0.weight is 0.00125, and 0.00875" in findings(report)[Aspect.RATES].text
    assert report.status(Aspect.GENERATORS) == "allowed to differ"
    assert report.status(Aspect.GRADIENTS) == "not exercised"
    assert report.line(Aspect.WEIGHTS).startswith("held up to the failure (compared in 1 of 6 steps")


def test_state_that_has_no_effect_yet_is_listed_by_name(tested):
    found = findings(tested("habits.py --forget schedule,scaler,numpy", faults=KILL))
    assert {aspect: set(finding.names) for aspect, finding in found.items()} == {
        Aspect.OTHER: {"StepLR.last_epoch in schedule", "GradScaler._growth_tracker in scaler"},
        Aspect.GENERATORS: {"NumPy's random generator"},
    }


def test_batch_norm_is_not_blamed_for_other_random_numbers(tested):
    report = tested("habits.py --forget torch", faults=KILL, allow="random generators")
    assert report.ok and report.exercised[Aspect.OTHER] == 1


@pytest.mark.parametrize("habits", ["turns", "warm-up", "rounding", "thread on-request", "pool on-request"])
def test_correct_job_passes_whatever_its_habits(tested, habits):
    kill = {"kind": "job_killed", "step": 9, "point": "compute.launch"}
    report = tested(f"habits.py {habits}", faults=[kill], resume="--from-step {step}")
    assert report.ok and report.exercised[Aspect.LOSS] == 1
    assert report.exercised[Aspect.WEIGHTS] == report.exercised[Aspect.OTHER] == report.recovered
    assert ("round differently" in str(report)) == (habits == "rounding")


def test_sweep_kills_at_each_file_operation_of_a_save_and_of_the_end(tested, monkeypatch):
    monkeypatch.setattr("conformance.crashtest.session.CASES", 0)
    report = tested("habits.py early-marker export-once")
    failed = {
        each.case.partition("operation ")[2]: each.findings[0] for each in report.results if each.findings
    }
    assert "the job ends without final.pt" in failed.pop("5 of step 12 (write final.pt)").text
    assert list(failed) == [
        "3 of step 8 (write checkpoints/new.pt)",
        "3 of step 12 (write checkpoints/new.pt)",
        "4 of step 8 (rename to checkpoints/step-8.pt)",
        "4 of step 12 (rename to checkpoints/step-12.pt)",
    ]
    assert all("FileNotFoundError" in finding.text for finding in failed.values())
    assert not report.unstruck_cases and all(case in str(report) for case in failed)


def test_checkpoints_in_the_users_cache_stay_as_they_are(tested, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    (folder := tmp_path / ".cache/habits/checkpoints").mkdir(parents=True)
    for name in ("new.pt", "step-4.pt"):
        (folder / name).write_text("mine")
    assert tested("habits.py cache", faults=KILL).ok
    assert [file.read_text() for file in folder.iterdir()] == ["mine", "mine"]


def test_warm_up_best_weights_and_a_renamed_checkpoint_raise_no_false_alarm(tested):
    early = {"kind": "job_killed", "step": 2, "point": "compute.launch"}
    report = tested("plain.py awkward", faults=[early, *KILL], resume="{file}")
    assert report.ok and report.exercised[Aspect.LOSS] == 1 and report.exercised[Aspect.SAMPLES] == 6


def test_order_that_depends_on_the_process_is_reported_before_any_fault(tested, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    report = tested("plain.py order")
    assert report.cases == 0 and "two baseline runs differ" in report.failures[0].case
    assert findings(report)[Aspect.SAMPLES].step == 0


def test_checkpoint_written_in_place_does_not_survive_a_kill_inside_the_save(tested):
    report = tested(
        "plain.py in-place", faults=[{"kind": "crash", "rank": [0, 0], "step": 6, "point": "checkpoint.save"}]
    )
    # What torch.load raises for an empty file depends on its release.
    assert re.search("EOFError|UnpicklingError", findings(report)[Aspect.END].text)


def test_failure_is_shrunk_to_one_early_kill(tested):
    report = tested("plain.py optimizer", cases=1, only=["job_killed"])
    assert report.failures[0].case == "job killed at the start of step 3"
    assert '--faults=\'[{"kind":"job_killed","step":3,' in report.failures[0].replay


def test_long_job_is_cut_at_the_given_step(tested):
    report = tested("plain.py", steps=9, faults=KILL)
    assert report.ok and report.steps == 9 and report.exercised[Aspect.WEIGHTS] == 3


@pytest.mark.parametrize("variable", ["UNRELATED", "HF_HOME"])
def test_file_outside_the_scratch_folder_is_not_overwritten(crashtest, tmp_path, monkeypatch, variable):
    monkeypatch.setenv(variable, str(tmp_path))
    precious = tmp_path / "precious.pt"
    precious.write_text("mine")
    with pytest.raises(ConfigError, match=f"writes to {precious}, outside the scratch folder"):
        crashtest(["plain.py", "outside", precious], folder=SCRIPTS)
    assert precious.read_text() == "mine"


def test_command_tells_a_ci_what_failed_and_when_nothing_was_tested(crashtest, tmp_path, monkeypatch):
    monkeypatch.chdir(SCRIPTS)
    monkeypatch.setattr("fthsdp.commands.crashtest.Servers", lambda: crashtest.servers)
    monkeypatch.setattr(crashtest.servers, "close", lambda: None)
    files = ["--json", tmp_path / "report.json", "--junit", tmp_path / "report.xml"]

    def outcome(*words):
        command = ["crashtest", "--faults", json.dumps(KILL), *map(str, files), *words]
        status = CliRunner().invoke(main, command).exit_code
        suite = ElementTree.parse(files[3]).find("testsuite")
        return status, json.loads(files[1].read_text()), (suite.get("failures"), suite.get("errors"))

    status, report, counts = outcome("--allow", "StepLR", "--", "habits.py", "--forget", "schedule,scaler")
    assert (status, report["verdict"], counts) == (1, "failed", ("1", "0"))
    (case,) = report["cases"]
    assert [each["names"] for each in (*case["findings"], *case["allowed"])] == [
        ["GradScaler._growth_tracker in scaler"],
        ["StepLR.last_epoch in schedule"],
    ]
    status, report, counts = outcome("--", "plain.py", "never-saves")
    assert (status, report["verdict"], counts) == (3, "nothing tested", ("0", "1"))
    monkeypatch.undo()


def test_python_of_the_job_needs_neither_fthsdp_nor_its_dependencies(tested, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    venv.create(tmp_path, symlinks=True)
    (packages,) = tmp_path.glob("lib/*/site-packages")
    ours = ("fthsdp", "msgspec", "psutil", "xxhash", "click", "hypothesis", "rich", ".pth")
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if not any(name in entry.name for name in ours):
            (packages / entry.name).symlink_to(entry)
    found = findings(tested([tmp_path / "bin/python", "plain.py", "scheduler"], faults=KILL))
    assert "LambdaLR.last_epoch in scheduler" in found[Aspect.OTHER].names


def test_fixture_fails_the_test_with_the_report(crashtest):
    with pytest.raises(pytest.fail.Exception, match=r"replay: .*fthsdp crashtest --faults="):
        crashtest("plain.py optimizer", folder=SCRIPTS, faults=KILL)


def test_trainer_equals_its_plain_loop_and_survives(tested):
    kinds = ["crash", "all_replicas_crash"]
    report = tested(f"{LAUNCH} export", reference="converted.py plain", cases=2, only=kinds)
    assert report.ok and report.reference == 16
    assert report.status(Aspect.REPLICAS) == report.status(Aspect.GRADIENTS) == "held"
    assert report.status(Aspect.SUMS) == report.status(Aspect.EXPORTS) == "held"


@pytest.mark.parametrize("kind", ["all_replicas_raise", "step_always_fails"])
def test_an_exception_in_all_replicas_loses_no_step_unless_they_may_not_save(tested, monkeypatch, kind):
    faults = [{"kind": kind, "step": 7, "point": "compute.launch"}]
    report = tested(f"{LAUNCH} export", faults=faults)
    assert report.ok and report.status(Aspect.END) == "held"
    if kind == "all_replicas_raise":
        monkeypatch.setenv("FTHSDP_NOTICE_SECONDS", "0")
        assert Aspect.LOSS in findings(tested(f"{LAUNCH} export", faults=faults))


def test_wrong_conversion_is_named_by_step_and_parameter(tested):
    found = findings(tested("converted.py no-clipping", reference="converted.py plain"))
    assert found[Aspect.GRADIENTS].step == 0
    assert "the gradient of 0.weight differs from the reference" in found[Aspect.GRADIENTS].text


def test_counter_outside_the_trainers_state_is_found(tested):
    # The script's clipping can undo the counter's scale, so that the applied gradients are the same.
    assert findings(tested(f"{LAUNCH} counter", faults=KILL))[Aspect.GRADIENTS].step == 4


def test_elastic_batch_is_held_to_its_promises_only(tested):
    crash = {"kind": "crash", "rank": [1, 0], "step": 3, "point": "compute.launch"}
    report = tested(f"{LAUNCH} elastic", faults=[crash])
    assert report.ok and report.status(Aspect.SAMPLES) == "held"
    assert report.exercised[Aspect.WEIGHTS] == 1  # the state that the replica has fetched


def test_runtime_that_installs_only_a_part_of_the_state_is_found(tested):
    crash = {"kind": "crash", "rank": [1, 0], "step": 2, "point": "compute.launch"}
    report = tested("fthsdp launch --replicas 2 -- planted.py scheduler count buffers", faults=[crash])
    names = {(finding.aspect, name) for finding in report.failures[0].findings for name in finding.names}
    assert names >= {
        (Aspect.OTHER, "StepLR.last_epoch"),
        (Aspect.OTHER, "buffer 1.running_mean"),
        (Aspect.OPTIMIZER, "step of 0.weight"),
    }


@pytest.mark.parametrize("bug", ["sums", "mean"])
def test_wrong_all_reduce_is_found_although_every_run_has_it(tested, bug):
    report = tested(f"fthsdp launch --replicas 2 -- planted.py {bug}")
    assert report.cases == 0 and findings(report)[Aspect.SUMS].step == 0


def edited(folder, old, new):
    """Write a changed ``plain.py`` into ``folder``, and return that."""
    text = (SCRIPTS / "plain.py").read_text()
    assert old in text
    (folder / "plain.py").write_text(text.replace(old, new))
    return folder


def test_torchrun_forks_its_ranks_and_a_failed_recovery_is_shown_at_once_and_not_repeated(
    tested, tmp_path, capsys
):
    folder = edited(tmp_path, "import sys\n", "import sys\nassert 'torch' in sys.modules\n")
    command = "python -m torch.distributed.run --standalone --nproc-per-node 2 plain.py scheduler"
    report = tested(command, folder=folder)
    assert Aspect.OTHER in report.failed and report.cases == 4 and "were skipped" in str(report)
    assert "LambdaLR.last_epoch" in capsys.readouterr().out.partition("shrinking")[0]


def test_save_through_a_temporary_file_is_killed_and_passes(tested, tmp_path):
    save = "import tempfile; tempfile.NamedTemporaryFile(dir='checkpoints'); torch.save(state"
    (edited(tmp_path, "torch.save(state", save) / "checkpoints").mkdir()
    kill = {"kind": "job_killed", "step": 6, "point": "checkpoint.save", "operation": 1}
    report = tested("plain.py", faults=[kill], folder=tmp_path)
    assert report.ok and not report.unstruck_cases


def test_error_of_the_probe_leaves_the_job_untested_and_unblamed(tested, tmp_path):
    plant = "sys.modules['_fthsdp.conformance.crashtest.probe.training'].row_digests = None"
    report = tested("plain.py", faults=KILL, folder=edited(tmp_path, 'first = saved["step"]', plant))
    assert not (report.ok or report.failures) and "probe failed: TypeError" in report.summary()
    with pytest.raises(NotTested):
        tested("plain.py", folder=edited(tmp_path, "first = 0", f"first = 0; {plant}"))
    report = tested("plain.py", faults=KILL, folder=edited(tmp_path, 'saved["model"]', "{}"))
    assert report.failures and not report.own_errors


@pytest.mark.parametrize("first", ["Job", "Trainer"])
def test_probe_observes_a_trainer_that_is_imported_before_torch(first, crashtest, tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_PRELOAD", "off")
    (tmp_path / "job.py").write_text(
        f"import sys\nassert 'torch' not in sys.modules\nfrom fthsdp import {first}, Job\n"
        "assert Job.execution.__name__ == 'ObservedExecution'"
    )
    job = CrashTestJob(("job.py",), folder=tmp_path)
    with contextlib.closing(CrashTest(job, crashtest.servers)) as test:
        run = test.execute(job)
        assert run.submissions[-1].status == 0, run.output.read_text()
