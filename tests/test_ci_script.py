"""``.ci/tests`` on planted tests, in the environment that tox gives it."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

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
    script = shutil.copytree(Path(__file__).parents[1] / ".ci", tmp_path / ".ci") / "tests"
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n real_time\n slow\n")
    (tmp_path / "test_planted.py").write_text(PLANTED.format(mark=mark, failures=failures))
    environment = {
        **os.environ,
        "TOX_ENV_DIR": str(tmp_path / "tox"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "xdist.plugin",
    }
    done = subprocess.run([script, "not slow"], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) == passes, done.stdout + done.stderr
    assert ("\ntest_planted.py::test_planted\n" in done.stdout) == passes
    assert (tmp_path / "runs").read_text() == ("xx" if mark else "x")


@pytest.mark.slow
def test_bare_tox_is_short_and_the_full_run_has_every_environment(tmp_path):
    root = Path(__file__).parents[1]
    shutil.copytree(root / ".ci", tmp_path / ".ci")
    shutil.copy(root / "tox.ini", tmp_path)
    (tmp_path / ".ci/install").write_text("#!/bin/sh\n")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    bare = subprocess.check_output([".venv/bin/tox", "list", "-d", "--no-desc"], cwd=tmp_path, text=True)
    assert bare.split() == ["lint", "quick"]
    offered = subprocess.run([".ci/full", "unknown"], cwd=tmp_path, capture_output=True, text=True).stderr
    declared = re.findall(r"\[testenv:(\w+)\]", (root / "tox.ini").read_text())
    assert {"slow", "cuda"} < set(declared) <= set(offered.split())
