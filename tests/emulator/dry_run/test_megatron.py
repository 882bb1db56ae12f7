"""The adapter for Megatron-Core trains what Megatron's own step trains, on mock GPUs."""

import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from emulator.dry_run.planning import read_planning
from fthsdp import ConfigError
from fthsdp.adapters.megatron_checks import check_setup

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.slow
def test_experts_under_the_distributed_optimizer_train_as_with_megatrons_own_step():
    layouts = ["-m", "benchmarks.frameworks.megatron_layouts", "--experts 4 --ep 2 --overlap --steps 2"]
    command = [sys.executable, "-m", "fthsdp", "run", "--mock-gpu", "h100:2", "--", *layouts]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, cwd=ROOT)
    assert done.returncode == 0, done.stderr[-3000:]
    error, norm = map(float, re.search(r"error (\S+), norm differs by (\S+)", done.stdout).groups())
    assert error < 1e-3 and norm < 1e-5


@pytest.mark.parametrize(
    "setting",
    [
        {"fp16": True},
        {"grad_norm_skip_threshold": 5.0},
        {"tensor_parallel_num_weight_shards": 2, "gtp_weight_remat_size": 2},
        {"fp8_recipe": "delayed", "fp8": "hybrid"},
        {"moe_router_load_balancing_type": ["aux_loss", "global_aux_loss"]},
    ],
)
def test_a_setting_that_cannot_work_is_refused_by_name(setting):
    config = SimpleNamespace(fp8=None, moe_router_load_balancing_type="aux_loss")
    chunk = SimpleNamespace(config=config, ddp_config=config, parameters=list)
    optimizer = SimpleNamespace(chained_optimizers=[SimpleNamespace(config=config)])
    check_setup([chunk], optimizer)
    vars(config).update(setting)
    with pytest.raises(ConfigError, match=f"^{next(iter(setting))} "):
        check_setup([chunk], optimizer)


@pytest.mark.slow
def test_buckets_leave_during_backward_and_one_that_is_finalized_later_is_withdrawn():
    layouts = ["--experts 4 --ep 2", "--float32 --per-token", "--tp 2 --whole-optimizer"]
    layouts += ["--pp 2 --chunks 2 --float32", "--pp 2 --float32 --too-early"]
    command = [sys.executable, "-m", "fthsdp", "run", "--mock-gpu=h100:2", "--eager", "--order-seed=1", "--"]
    command += ["-m", "tests.emulator.dry_run.megatron_overlap_program", *layouts]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, cwd=ROOT)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-3000:]


@pytest.mark.slow
def test_a_folded_dry_run_has_all_shares_of_the_data_and_the_whole_model(tmp_path):
    command = [
        sys.executable,
        "-m",
        "fthsdp",
        "run",
        "--mock-gpu=h100:8",
        "--replicas=1",
        "--ranks=32",
        "--fold",
    ]
    command += ["--steps=2", "--folder=dry", "--", ROOT / "examples/megatron_gpt.py", "--pp=2", "--tp=2"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    model = read_planning(tmp_path / "dry").model
    assert model.mesh == {"dp": 8}
    # Six ranks' slices stand for all, and this model's tied embedding makes them uneven.
    assert model.parameters == pytest.approx(6944, rel=0.15)


@pytest.mark.slow
def test_an_export_in_a_dry_run_leaves_a_trained_model_alone(tmp_path):
    trained = tmp_path / ".metadata"
    trained.write_bytes(b"trained")
    command = [sys.executable, "-m", "fthsdp", "run", "--mock-gpu=h100:2", "--"]
    command += ["-m", "tests.emulator.dry_run.megatron_saving_program", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, cwd=ROOT)
    assert list(tmp_path.iterdir()) == [trained] and trained.read_bytes() == b"trained"
    assert done.returncode == 0, done.stderr[-3000:]
