"""No fault makes a replica on mock GPUs need more memory than its warm-up has shown."""

import json
import shutil
from pathlib import Path

import pytest

from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]
ROOT = Path(__file__).parents[3]


def replicas_after(fault, folder, monkeypatch, sums="ftar", options=(), more_bytes=0):
    """Run the job, check what holds after any fault, and return the notes of both replicas."""
    pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
    pytest.importorskip("tests.emulator.dry_run.peak_program")  # FTAR needs Triton too
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("FTHSDP_SUMS", sums)
    script = shutil.copy(ROOT / "tests/emulator/dry_run/peak_program.py", folder)
    with Processes(folder) as job:
        job.patience_s *= 3
        job.fthsdp("launch", "--replicas=2", "--folder=job", *options, "--", script, fault)
        assert job.statuses() == [0], job.diagnosis()
    lines = (folder / "notes.jsonl").read_text().splitlines()
    survivor, *_, other = notes = sorted(map(json.loads, lines), key=lambda note: note["replica"])
    for note in notes:
        assert note["digest"] == survivor["digest"] and not note["races"]
        # Checksums of the state may run beside a pass.
        assert note["later"] <= note["warm_up"] + 1 + more_bytes, note
    return survivor, other


def passes(note, purpose):
    return [step for name, step in note["passes"] if name == purpose]


@pytest.mark.parametrize("sums", ["ftar", "nccl"])
def test_a_kill_costs_the_survivor_no_pass_and_no_replica_more_memory(tmp_path, monkeypatch, sums):
    survivor, returned = replicas_after("kill", tmp_path, monkeypatch, sums)
    steps = passes(survivor, "STEP")
    assert len(steps) == len(set(steps))
    assert returned["warm_up"] == pytest.approx(survivor["warm_up"], abs=0.1)


def test_the_warm_up_of_an_edited_replica_covers_its_test(tmp_path, monkeypatch):
    survivor, edited = replicas_after("edit", tmp_path, monkeypatch)
    assert passes(edited, "ADMISSION")
    assert edited["warm_up"] == pytest.approx(survivor["warm_up"] + 4, abs=0.3)


def test_the_warm_up_of_a_shrunk_replica_covers_its_test(tmp_path, monkeypatch):
    _, shrunk = replicas_after("kill", tmp_path, monkeypatch, options=["--ranks=2", "--on-gpu-loss=shrink"])
    assert shrunk["ranks"] == 1 and passes(shrunk, "ADMISSION") and passes(shrunk, "STEP")


def test_a_survivor_that_tests_an_edited_replica_gives_up_its_gradients(tmp_path, monkeypatch):
    survivor, _ = replicas_after("edit-and-wait", tmp_path, monkeypatch)
    assert passes(survivor, "ADMISSION")


def test_a_paused_replica_finishes_its_pass_before_it_catches_up_and_nobody_waits(tmp_path, monkeypatch):
    replicas_after("pause", tmp_path, monkeypatch)


def test_a_replica_that_catches_up_in_mid_pass_holds_only_one_set_of_reduced_gradients(tmp_path, monkeypatch):
    survivor, left_out = replicas_after("left-out", tmp_path, monkeypatch, "nccl", more_bytes=4)
    assert left_out["later"] > survivor["later"] + 2  # it has sent zeros beside its activations
