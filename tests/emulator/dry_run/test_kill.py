"""Launched jobs on mock GPUs, with default settings, train like the plain loop through a kill."""

import json
import math

import pytest
import torch

from tests.processes import Processes

pytestmark = pytest.mark.slow
TOLERANCES = {"float32": 1e-3, "bfloat16": 0.1}
NORM_ERROR = 4e-3  # a CPU, which computes for the mock, adds millions of squares in turn in float32


@pytest.fixture
def program():
    pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
    return pytest.importorskip("tests.emulator.dry_run.killed_program")  # FTAR needs Triton too


def plain_loop(program, dtype, size, replicas, notes):
    """Repeat the job's steps in one process, and check each rank's losses and norms on the way. Return the
    first weights and the last state."""
    model = program.build_model(dtype, size)
    first = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(len({note["update"] for note in notes if "update" in note})):
        own = range(2 * replicas * step, 2 * replicas * (step + 1))
        assert {note["sample"] for note in notes if note.get("step") == step} == set(own)
        rows = torch.cat([program.batch_of(sample) for sample in own])
        loss = program.loss_of(model(rows.to(first.dtype)), rows)
        loss.backward()
        norm = math.hypot(*(float(param.grad.double().norm()) for param in model.parameters()))
        for note in (note for note in notes if note.get("update") == step):
            assert note["loss"] == pytest.approx(loss.item(), TOLERANCES[dtype]), step
            assert note["norm"] == pytest.approx(norm, TOLERANCES[dtype] + NORM_ERROR), step
        optimizer.step()
        optimizer.zero_grad()
    assert step < program.MOST_STEPS - 1, "the restarted replica has not trained again"
    return first, program.state_of(model, optimizer)


def check_job(program, folder, layout, dtype, size, replicas):
    with Processes(folder) as job:
        job.patience_s *= 3  # CPUs do the arithmetic of four GPUs
        shape = [f"--replicas={replicas}", "--ranks=2", "--folder=job"]
        job.fthsdp("launch", *shape, "--", program.__file__, layout, dtype, size)
        assert job.statuses() == [0], job.diagnosis()
    notes = [json.loads(line) for line in (folder / "notes.jsonl").read_text().splitlines()]
    assert not [note for note in notes if "finding" in note]
    assert replicas == 1 or {"has_overlapped": True} in notes
    again = [note for note in notes if note.get("again")]
    assert {note["replica"] for note in again} == {replicas - 1} and again[0]["step"] > 0

    first, expected = plain_loop(program, dtype, size, replicas, notes)
    state = torch.load(folder / "state-0-0.pt")
    for file in (folder / f"state-{replica}-{rank}.pt" for replica in range(replicas) for rank in range(2)):
        assert all(map(torch.equal, torch.load(file), state)), file
        file.unlink()
    for found, wanted, start in zip(state, expected, (first, 0, 0), strict=True):
        distance = (found.double() - wanted).norm() / (wanted.double() - start).norm()
        assert distance < TOLERANCES[dtype]


@pytest.mark.forks
def test_a_job_of_small_buckets_trains_like_the_plain_loop(program, tmp_path):
    check_job(program, tmp_path, "plain", "float32", "small", replicas=2)


# The first four have each pair of values.
@pytest.mark.parametrize(
    ("layout", "dtype", "replicas"),
    [
        ("plain", "float32", 1),
        ("plain", "bfloat16", 2),
        ("fsdp", "float32", 2),
        ("fsdp", "bfloat16", 1),
        pytest.param("plain", "float32", 2, marks=pytest.mark.nightly),
        pytest.param("plain", "bfloat16", 1, marks=pytest.mark.nightly),
        pytest.param("fsdp", "float32", 1, marks=pytest.mark.nightly),
        pytest.param("fsdp", "bfloat16", 2, marks=pytest.mark.nightly),
    ],
)
def test_a_job_of_real_buckets_trains_like_the_plain_loop(program, tmp_path, layout, dtype, replicas):
    check_job(program, tmp_path, layout, dtype, "real", replicas)
