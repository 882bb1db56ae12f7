"""An ordinary job that the last release has begun continues on this source, to its stock run's weights."""

import re
import subprocess

import pytest

from tests.processes import ROOT

from .jobs import NAMES, TOLERANCES, ConvertedJob, distance, rows_by_step, run_stock

pytestmark = pytest.mark.real_time
RELEASE = "9daca2d0"
PACKAGES = ("fthsdp", "ftruntime", "emulator", "faultinject", "conformance")


@pytest.fixture(scope="module")
def released_source(tmp_path_factory):
    command = ["git", "archive", RELEASE, *PACKAGES]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs a clone that has the commit {RELEASE}")
    folder = tmp_path_factory.mktemp(RELEASE)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


@pytest.mark.parametrize("name", NAMES)
def test_a_job_of_the_last_release_continues(name, released_source, tmp_path):
    with ConvertedJob(name, 1, tmp_path / "converted") as job:
        saved = job.begin_with_source(released_source, 3)
        assert saved >= max(rows_by_step(job.folder)) >= 2  # a step begins when the one before is committed
        job.launch()
        assert re.search(rf"(resumes from|continues at) step {saved}\b", job.output)
        job.finish()
    run_stock(name, 1, tmp_path / "stock")
    assert rows_by_step(job.folder) == rows_by_step(tmp_path / "stock")
    assert distance(name, tmp_path / "stock", job.folder) < TOLERANCES[name]
