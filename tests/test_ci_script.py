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
import pathlib, pytest

{mark}
def test_planted():
    with open("runs", "a") as runs:
        runs.write("x")
    assert len(pathlib.Path("runs").read_text()) > {failures}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mark", "failures", "passes"),
    [("@pytest.mark.real_time", 1, True), ("@pytest.mark.real_time", 2, False), ("", 1, False)],
    ids=["marked, fails once", "marked, fails again", "not marked"],
)
def test_only_a_test_of_real_timeouts_may_pass_at_its_second_run(tmp_path, mark, failures, passes):
    script = shutil.copytree(ROOT / ".ci", tmp_path / ".ci") / "tests"
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n real_time\n slow\n")
    (tmp_path / "test_planted.py").write_text(PLANTED.format(mark=mark, failures=failures))
    environment = os.environ | ONLY_XDIST | {"TOX_ENV_DIR": str(tmp_path / "tox")}
    done = subprocess.run([script, "not slow"], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) == passes, done.stdout + done.stderr
    assert ("\ntest_planted.py::test_planted\n" in done.stdout) == passes
    assert (tmp_path / "runs").read_text() == ("xx" if mark else "x")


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
[ $1 = run ] || exec printf '%s\\n' lint quick package slow surveys cuda newest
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

NAMES = ["sound", "call", "teardown", pytest.param("survey", marks=pytest.mark.nightly)]

@pytest.mark.parametrize("name", NAMES, indirect=True)
def test_it(name):
    assert name != "call" or os.path.exists("out/mended")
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
    for name in ("tox.ini", "tests/passed.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / ".ci/install").write_text("#!/bin/sh\n")
    (tmp_path / ".gitignore").write_text(".venv\n.tox\n__pycache__\nout\n")
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n real_time\n slow\n nightly\n newest\n")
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
    assert ran == ["package", "slow", "cuda", "newest"]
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
    assert full(steered)[0] == ["quick", "slow", "cuda", "newest"]


@pytest.mark.slow
def test_the_slow_part_resumes_test_by_test_and_names_earlier_failures(clone):
    (clone / ".venv").symlink_to(sys.prefix)
    assert sorted(full(clone, "slow", status=1)[0]) == ["call", "sound", "teardown"]
    (clone / "out/mended").touch()
    ran, output = full(clone, "slow")
    assert sorted(ran) == ["call", "teardown"] and "1 passed earlier" in output
    assert re.findall(r"has failed in a run: .*\[(\w+)\]", output) == ["call", "teardown"]
