"""``.ci/tests`` and ``.ci/full`` on planted tests."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
ONLY_XDIST = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
PLANTED = """
import pathlib, subprocess, time, pytest
from tests.processes import Processes
from tests.timeouts import unless_starved

def waits(request):
    job = Processes(pathlib.Path("job"))
    job.patience_s, job.diagnosis = 0, str
    job.until(bool)

def runs_a_command(request):
    subprocess.run(["sleep", "60"], timeout=0.01)

def exceeds_the_limit_of_pytest(request):
    time.sleep(60)

def counts_restarts(request):
    with unless_starved():
        assert 2 == 1

def is_wrong(request):
    assert [1, 2] == [1, 1]

def finds_that_the_job_has_ended(request):
    job = Processes(pathlib.Path("job"))
    job.diagnosis = str
    job.runs_until(bool)

def is_wrong_within_a_wait(request):
    Processes(pathlib.Path("job")).until(lambda: is_wrong(request))

def is_wrong_and_then_waits(request):
    try:
        is_wrong(request)
    finally:
        waits(request)

def waits_and_has_raced(request):
    request.addfinalizer(lambda: pytest.fail("mock GPUs have found races"))
    waits(request)

{mark}
@pytest.mark.parametrize("how", [pytest.param(exceeds_the_limit_of_pytest, marks=pytest.mark.timeout(2))
    if how is exceeds_the_limit_of_pytest else how for how in ({hows},)])
def test_planted(how, request):
    with open(how.__name__, "a") as runs:
        runs.write("x")
    if len(pathlib.Path(how.__name__).read_text()) <= {failures}:
        how(request)
"""
TIMEOUTS = ["waits", "runs_a_command", "exceeds_the_limit_of_pytest", "counts_restarts"]
OTHER_FAILURES = [
    "is_wrong",
    "finds_that_the_job_has_ended",
    "is_wrong_within_a_wait",
    "is_wrong_and_then_waits",
    "waits_and_has_raced",
]
REAL_TIME = "@pytest.mark.real_time"
PYTEST = [sys.executable, "-m", "pytest"]


def run_planted(folder, command, hows, mark=REAL_TIME, failures=1):
    """Run tests that fail in the ways ``hows``. Return the ended process, and how often each has run."""
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    (folder / ".venv").symlink_to(sys.prefix)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n real_time\n slow\n")
    (folder / "test_planted.py").write_text(PLANTED.format(mark=mark, hows=",".join(hows), failures=failures))
    plugins = {"PYTEST_PLUGINS": "xdist.plugin,pytest_timeout", "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=folder, env=os.environ | ONLY_XDIST | plugins, capture_output=True, text=True
    )
    print(done.stdout, done.stderr)
    return done, [len((folder / how).read_text()) for how in hows]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mark", "hows", "failures", "runs", "passes"),
    [
        (REAL_TIME, TIMEOUTS, 1, 2, True),
        (REAL_TIME, ["waits"], 2, 2, False),
        (REAL_TIME, ["waits", "is_wrong"], 1, 1, False),
        ("", ["waits"], 1, 1, False),
    ],
    ids=["marked, fails once", "marked, fails again", "marked, wrong", "not marked"],
)
def test_only_a_test_of_real_timeouts_may_pass_at_its_second_run(
    tmp_path, mark, hows, failures, runs, passes
):
    done, counts = run_planted(tmp_path, [".ci/tests", "not slow"], hows, mark, failures)
    assert (done.returncode == 0, counts) == (passes, [runs] * len(hows))
    assert ("\ntest_planted.py::test_planted[waits]\n" in done.stdout) == passes


@pytest.mark.slow
@pytest.mark.parametrize("how", ["waits", *OTHER_FAILURES])
def test_no_failure_but_a_timeout_gets_a_second_run(tmp_path, how):
    done, counts = run_planted(tmp_path, [".ci/real-time", "0", *PYTEST], [how])
    assert (done.returncode, counts) == ((0, [2]) if how == "waits" else (1, [1]))


def test_only_one_script_runs_failed_tests_again():
    scripts = [*(ROOT / ".ci").iterdir(), ROOT / "tox.ini", ROOT / ".github/workflows/ci.yml"]
    assert [one.name for one in scripts if re.search("--last-failed|--lf", one.read_text())] == ["real-time"]


def test_a_nightly_search_draws_a_seed_and_prints_it_unless_one_is_given():
    def seeds(*given):
        output = subprocess.check_output([ROOT / ".ci/with-seed", "echo", *given], text=True)
        return re.findall(r"--seed[ =](\d+)", output)

    (printed, used), (other, _) = seeds(), seeds()
    assert printed == used != other
    assert seeds("--seed", "7") == seeds("--seed=7") == ["7", "7"]
    searches = re.findall(r"commands = (\S+) .*(?:fuzz|tests.jobs.campaign)", (ROOT / "tox.ini").read_text())
    assert searches == [".ci/with-seed"] * 2


@pytest.mark.slow
def test_bare_tox_is_short_and_the_full_run_has_every_environment(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / "tox.ini", tmp_path)
    (tmp_path / ".ci/install").write_text("#!/bin/sh\n")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    bare = subprocess.check_output([".venv/bin/tox", "list", "-d", "--no-desc"], cwd=tmp_path, text=True)
    assert bare.split() == ["lint", "quick"]
    offered = subprocess.run([".ci/full", "unknown"], cwd=tmp_path, capture_output=True, text=True).stderr
    declared = re.findall(r"\[testenv:(\w+)\]", (ROOT / "tox.ini").read_text())
    assert {"slow", "cuda"} < set(declared) <= set(offered.split())


def test_the_workflow_runs_every_part_nightly():
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    named = re.findall(r'"(\w+)"', workflow) + re.findall(r"\.ci/full (\w+)", workflow)
    declared = re.findall(r"\[testenv:(\w+)\]", (ROOT / "tox.ini").read_text())
    assert set(declared) - set(named) == {"lint"}  # the gate runs it


# A part that notes its run, and then does what the test has put into ``out/PART``.
STEERED_TOX = """#!/bin/sh
[ $1 = run ] || exec printf '%s\\n' lint quick package slow surveys cuda newest titan simulator
echo $3 >>out/runs
[ ! -e out/$3 ] || . out/$3
"""
SLOW_TESTS = """
import os, pytest

pytestmark = pytest.mark.slow

@pytest.fixture
def name(request):
    with open("out/runs", "a") as runs:
        runs.write(request.param + " ")
    yield request.param
    assert request.param != "teardown" or os.path.exists("out/mended")

NAMES = ["sound", "call", "teardown", "timeout", pytest.param("survey", marks=pytest.mark.nightly)]

@pytest.mark.parametrize("name", NAMES, indirect=True)
def test_it(name):
    assert name != "call" or os.path.exists("out/mended")
    if name == "timeout" and not os.path.exists("out/mended"):
        raise TimeoutError
"""


def commit(clone):
    author = "-c user.name=test -c user.email=test@example.com -c commit.gpgsign=false"
    command = f"git init -q && git add -A && git {author} commit -q -m test"
    subprocess.run(command, shell=True, cwd=clone, check=True)


@pytest.fixture
def clone(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for folder in ("tests/planted", "out"):
        (tmp_path / folder).mkdir(parents=True)
    for name in ("tox.ini", "tests/passed.py", "tests/timeouts.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / ".ci/install").write_text("#!/bin/sh\n")
    (tmp_path / ".gitignore").write_text(".venv\n.tox\n__pycache__\nout\n")
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n real_time\n slow\n nightly\n")
    (tmp_path / "tests/planted/test_it.py").write_text(SLOW_TESTS)
    commit(tmp_path)
    return tmp_path


@pytest.fixture
def steered(clone):
    tox = clone / ".venv/bin/tox"
    tox.parent.mkdir(parents=True)
    tox.write_text(STEERED_TOX)
    tox.chmod(0o755)
    return clone


def full(clone, *parts, status=0):
    """Run ``.ci/full``. Return what has run, and the output."""
    (clone / "out/runs").write_text("")
    options = {"cwd": clone, "env": os.environ | ONLY_XDIST, "capture_output": True, "text": True}
    done = subprocess.run([".ci/full", *parts], **options)
    assert done.returncode == status, done.stdout + done.stderr
    return (clone / "out/runs").read_text().split(), done.stdout


def test_the_releases_set_resumes_after_a_failure_and_ctrl_c(steered):
    (steered / "out/package").write_text("rm out/package; exit 1")
    (steered / "out/slow").write_text("rm out/slow; kill -INT $PPID")
    assert full(steered, status=130)[0] == ["lint", "package", "quick", "slow"]
    ran, output = full(steered)
    assert ran == ["package", "slow", "cuda", "newest", "titan"]
    assert re.search(r"lint: passed earlier after \d+ s\n.*slow: passed after \d+ s in 2 runs", output, re.S)
    assert full(steered)[0] == []


@pytest.mark.parametrize("part", ["newest", "titan", "verbs"])
def test_a_part_that_lacks_its_programs_fails(clone, part):
    for program in ("bash", "dirname", "grep", "uname"):
        (clone / "out" / program).symlink_to(shutil.which(program if program != "uname" else "true"))
    options = {"cwd": clone, "env": {"PATH": str(clone / "out")}, "capture_output": True, "text": True}
    done = subprocess.run([f".ci/{part}"], **options)
    assert done.returncode == 1 and "cannot run" in done.stderr, done.stderr


@pytest.mark.parametrize("file", ["tox.ini", "untracked.py"])
def test_a_passed_part_counts_neither_in_a_changed_tree_nor_at_the_next_commit(steered, file):
    full(steered, "lint")
    (steered / file).write_text("changed")
    assert [full(steered, "lint")[0] for _ in range(2)] == [["lint"], ["lint"]]
    commit(steered)
    assert [full(steered, "lint")[0] for _ in range(2)] == [["lint"], []]


def test_a_part_during_which_the_tree_has_changed_is_not_remembered(steered):
    (steered / "out/quick").write_text("rm out/quick; echo >>tox.ini")
    full(steered)
    shutil.copy(ROOT / "tox.ini", steered)
    assert full(steered)[0] == ["quick", "slow", "cuda", "newest", "titan"]


@pytest.mark.slow
def test_the_slow_part_resumes_test_by_test_and_repeats_only_timeouts(clone):
    (clone / ".venv").symlink_to(sys.prefix)
    assert sorted(full(clone, "slow", status=1)[0]) == ["call", "sound", "teardown", "timeout"]
    (clone / "out/mended").touch()
    ran, output = full(clone, "slow", status=1)
    assert ran == ["timeout"] and "1 passed earlier" in output
    assert re.findall(r"has failed in a run: .*\[(\w+)\]", output) == ["call", "teardown"]
    assert re.findall(r"has timed out in a run: .*\[(\w+)\]", output) == ["timeout"]


def test_a_search_that_has_failed_does_not_pass_with_another_seed(steered):
    (steered / "out/simulator").write_text("rm out/simulator; exit 1")
    assert [full(steered, "simulator", status=1)[0] for _ in range(2)] == [["simulator"], []]
