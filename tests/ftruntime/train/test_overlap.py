"""Buckets leave during the backward pass, and the weights are the plain loop's whatever the script does."""

import json
import sys
from pathlib import Path

import pytest

from tests.emulator.dry_run.users_files import written
from tests.processes import Processes

from . import drawn_habits
from .drawn_habits import STEPS, SURPRISES

pytestmark = [pytest.mark.slow, pytest.mark.forks]
SCRIPT = drawn_habits.__file__
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
MOCK = ["-m", "fthsdp", "run", "--mock-gpu=h100:2", "--order-seed=1", "--folder=dry"]


def counts_of(folder, *command):
    """Run a job, whose ranks compare their weights, and return one rank's counts for each model."""
    with Processes(folder) as job:
        job.start(sys.executable, *command)
        assert job.statuses() == [0], job.diagnosis()
    if "--folder=dry" in command:
        folder = written(folder / "dry", folder)
    return {row["name"]: row for row in map(json.loads, (folder / "counts.jsonl").read_text().splitlines())}


def test_overlap_changes_no_bit_and_only_a_surprise_repeats_an_all_reduce(tmp_path):
    steady = [
        "unused+tied+collective+weights+hook+reentrant",
        "reversed+checkpoint",
        "bfloat16+weights+unused",
        "mixed+weights+unused",
    ]
    seldom_early = ["unused+branches+collective+weights+reentrant", "reversed+chunks+own_backward"]
    surprises = [f"weights+{habit}" for habit in (*SURPRISES, "late_nan")]
    counts = counts_of(tmp_path, *TORCHRUN, SCRIPT, "--twice", *steady, *seldom_early, *surprises, "write")
    assert all(row["bodies"] == STEPS for row in counts.values())
    assert [(counts[name]["early"], counts[name]["withdrawals"]) for name in steady] == [(STEPS, 0)] * 4
    assert all(counts[name]["withdrawals"] for name in surprises)
    assert not any(counts[name]["withdrawals"] for name in seldom_early)
    assert counts["write"]["early"] == counts["write"]["withdrawals"] == 0
    assert not (counts["write"]["overlaps"] or counts["weights+late_write"]["overlaps"])


def test_a_graphs_replay_overwrites_no_gradient_that_a_withdrawal_needs(tmp_path):
    counts = counts_of(tmp_path, *TORCHRUN, SCRIPT, "graphed+late_pass", "graphed+weights+late_metric")
    assert all(row["early"] for row in counts.values()) and counts["graphed+late_pass"]["withdrawals"]


def test_the_ranks_of_a_replica_communicate_as_under_ddp(tmp_path):
    with Processes(tmp_path, PYTHONPATH=str(Path(__file__).parents[3])) as job:
        job.start(sys.executable, *TORCHRUN, "-m", "tests.ftruntime.train.replica_traffic")
        assert job.statuses() == [0], job.diagnosis()


def test_drawn_models_train_like_the_plain_loop(tmp_path):
    counts = counts_of(tmp_path, *TORCHRUN, SCRIPT, *range(20))
    assert sum(bool(row["withdrawals"]) for row in counts.values()) > 5


@pytest.mark.parametrize(
    ("seed", "ranks", "sums"),
    [(20, 1, "ring"), (11, 2, "ring"), (22, 1, "nccl"), ("graphed+late_pass", 1, "ring")],
)
def test_drawn_models_train_like_the_plain_loop_through_a_kill(tmp_path, monkeypatch, seed, ranks, sums):
    monkeypatch.setenv("FTHSDP_SUMS", sums)
    counts_of(
        tmp_path, "-m", "fthsdp", "launch", "--replicas=2", "--ranks", ranks, "--", SCRIPT, "--kill", seed
    )
    rows = list(map(json.loads, (tmp_path / "counts.jsonl").read_text().splitlines()))
    assert (tmp_path / "killed").exists() and len(rows) == 2 * ranks
    assert any(row["withdrawals"] for row in rows)


@pytest.mark.parametrize(
    ("steady", "late"),
    [
        ("collective+weights+reentrant", "unused+late_pass"),
        ("bfloat16+weights+tied+unused", "mixed+weights+late_write"),
    ],
)
def test_overlap_on_gpus_changes_no_bit_of_a_weight_or_of_a_ranks_own_gradient(tmp_path, steady, late):
    counts = counts_of(tmp_path, *MOCK, "--", SCRIPT, "--twice", steady, late)
    assert (counts[steady]["early"], counts[steady]["withdrawals"]) == (STEPS, 0)
    assert counts[late]["withdrawals"]


def test_a_late_collective_meets_no_bucket_of_a_gpu_with_other_branches(tmp_path):
    names = ["layer_drop+late_collective", "inner_branches+late_collective", "late_reentry+late_own_pass"]
    names += ["idle_expert+collective", "weights+late_collective"]
    counts = counts_of(tmp_path, *MOCK, "--", SCRIPT, *names)
    assert all(row["early"] for row in counts.values())
    assert counts["weights+late_collective"]["bodies"] == STEPS + 1


@pytest.mark.parametrize(
    "name", ["branches+weights+chunks+late_reentry+late_pass", "bfloat16+reversed+unused+late_reentry"]
)
def test_replicas_of_one_gpu_withdraw_buckets_from_ftar(tmp_path, name):
    assert counts_of(tmp_path, *MOCK, "--replicas=2", "--ranks=1", "--", SCRIPT, name)[name]["withdrawals"]


def test_early_buckets_take_free_memory_up_to_a_copy_of_the_gradients(tmp_path):
    counts = counts_of(tmp_path, *MOCK, "--", Path(SCRIPT).with_name("overlap_memory.py"))
    assert {name: row["early"] for name, row in counts.items()} == {
        "float32": [6, 6, 6],
        "bfloat16": [6, 6, 6],
        "mixed": [6, 6, 6],
        "kept tensor": [6, 6, 6],
        "longer batch": [6, 6, 6],
        "far longer batch": [6, 0, 6],
        "sudden evaluation": [6, 6, 0, 0],
        "sudden collective": [0, 6, 0, 0],  # step.due is first true in step 0
        "evaluation": [0, 6, 6],
        "nearly full GPU": [2, 2, 2],
        "full GPU": [0, 0, 0],
    }
    assert counts["float32"]["copies"] < 2.02 > counts["bfloat16"]["copies"], counts
    assert counts["mixed"]["copies"] < 2.02 + 1 / 11, counts  # the smallest bucket changes its type last


def test_replicas_free_their_early_buckets_for_an_unexpected_evaluation(tmp_path):
    script, name = Path(SCRIPT).with_name("overlap_memory.py"), "sudden evaluation"
    counts = counts_of(tmp_path, *MOCK, "--replicas=2", "--ranks=1", "--", script, name)
    assert counts[name]["early"] == [6, 6, 0, 0]


WIDE_MODEL = """
import torch
from fthsdp import Trainer, replica_mesh

replica_mesh()
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(4096, 4096, bias=False, device="cuda") for _ in range(6)))
job = Trainer(model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(range(99)))
for step in job.steps(4):
    for _ in step:
        step.backward(model(torch.ones(1 << 15, 4096, device="cuda")).mean())
"""


def test_a_dry_run_counts_the_all_reduce_that_the_backward_pass_does_not_hide(tmp_path):
    (tmp_path / "train.py").write_text(WIDE_MODEL)
    options = ["--mock-gpu=h100:2", "--replicas=2", "--network-gbps=20", "--json=found.json"]
    whole_s = 6 * 4096**2 * 32 / (0.85 * 20e9)
    for sums, least, most in [("ftar", 1 / 6, 0.5), ("nccl", 1, 1.1)]:
        with Processes(tmp_path, FTHSDP_SUMS=sums) as job:
            job.fthsdp("run", *options, "--", "train.py")
            assert job.statuses() == [0], job.diagnosis()
        step = json.loads((tmp_path / "found.json").read_text())["step"]
        assert least <= step["seconds"] * step["exposed_communication"] / whole_s <= most, step
