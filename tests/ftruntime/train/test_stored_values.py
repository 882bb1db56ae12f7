"""Tests that an adapter reads what its own job has stored, in a folder that several jobs share."""

import pytest

from fthsdp import stored_values
from ftruntime.checkpoints import folder_of
from ftruntime.checkpoints.runs import Run, write_run
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.registry import genesis

from .test_lives import serve
from .test_trainee import ENVIRONMENT

JOBS = {name: JobConfig(replicas=3, initial_digest=f"{name}:weights") for name in ("first", "second")}


@pytest.fixture(autouse=True)
def shared_folder(monkeypatch, tmp_path):
    for name, config in JOBS.items():
        folder = folder_of(tmp_path, beginning(config).lineage)
        (folder / "step-1").mkdir(parents=True)
        write_run(folder, config.digest(), Run(config, {"epochs.of": name}, job_id=name))
    for variable, value in (ENVIRONMENT | {"FTHSDP_CHECKPOINTS": str(tmp_path), "RANK": "0"}).items():
        monkeypatch.setenv(variable, value)


@pytest.mark.parametrize(("job_id", "found"), [("first", [{"of": "first"}]), ("third", [])])
def test_a_job_with_an_id_reads_its_own_values(monkeypatch, job_id, found):
    monkeypatch.setenv("FTHSDP_JOB_ID", job_id)
    assert stored_values("epochs") == found


@pytest.mark.parametrize("name", JOBS)
def test_a_job_without_an_id_reads_the_values_of_the_job_in_its_store(monkeypatch, name):
    serve(monkeypatch, genesis(JOBS[name]))
    assert stored_values("epochs") == [{"of": name}]


def test_a_new_job_without_an_id_reads_no_values(monkeypatch):
    serve(monkeypatch, None)
    assert stored_values("epochs") == []
