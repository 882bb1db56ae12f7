"""Settings of torchtitan 0.4 and 0.5 that its debug recipes lack work, or are refused."""

import json
import sys
from argparse import Namespace
from dataclasses import replace
from functools import partial
from importlib.util import find_spec

import pytest

if not (find_spec("torchtitan") and find_spec("torchtitan.training_engine")):
    pytest.skip("it runs in .ci/titan 0.5", allow_module_level=True)

from benchmarks.training import titan

# isort: split
import torch
from torchtitan.components.data.collators import TextCollator
from torchtitan.components.validator import Validator
from torchtitan.models.common.aux_loss import AuxLoss

from fthsdp import ConfigError
from fthsdp.titan import FaultTolerantTrainer
from ftruntime.train import Step
from tests.ftruntime.forked_jobs import run_job

pytestmark = [pytest.mark.slow, pytest.mark.titan("0.4", "0.5")]


def dense(folder):
    return titan.case_config("llama3", {}, layers=1, steps=4, folder=folder, flags=[])


def test_a_dense_model_counts_no_routed_tokens_and_logs_its_throughput_and_validation(tmp_path, monkeypatch):
    def main():
        torch.set_num_threads(1)
        entries, trainer = [], FaultTolerantTrainer(config)
        titan.log_to(trainer, lambda metrics, step: entries.append(metrics | {"step": step}))
        trainer.train()
        (tmp_path / "log.json").write_text(json.dumps(entries))

    config = dense(tmp_path)
    config.validator = Validator.Config(freq=2, steps=1, dataloader=replace(config.dataloader))
    monkeypatch.setattr(Step, "_of_all_replicas", lambda step: pytest.fail("the tokens are counted"))
    run_job(main, 1, tmp_path, replicas=1)
    entries = json.loads((tmp_path / "log.json").read_text())
    assert [entry["step"] for entry in entries if "validation_metrics/loss" in entry] == [1, 2, 4]
    per_token = [entry["tflops"] / entry["throughput(tps)"] for entry in entries if "tflops" in entry]
    assert len(per_token) == 4 and 0 < max(per_token) < 1.1 * min(per_token)


def test_a_pipeline_whose_first_stage_has_no_auxiliary_loss_gives_it_the_stock_weight(tmp_path, monkeypatch):
    build = AuxLoss.__init__
    monkeypatch.setattr(AuxLoss, "__init__", lambda self, config: build(self, replace(config, coeff=10.0)))
    config = titan.case_config("deepseek_v3", {"pipeline_parallel_degree": 2}, 2, 3, tmp_path, [])
    collate = TextCollator.__call__

    def masked(self, rows):
        microbatch = collate(self, rows)
        microbatch.labels[: int(microbatch.input.sum()) % 30] = -100
        return replace(microbatch, loss_token_counts=(microbatch.labels != -100).sum())

    monkeypatch.setattr(TextCollator, "__call__", masked)
    config.training.num_tokens_per_train_step = 4 * config.training.num_tokens_per_microbatch_per_dp_rank
    ours, stock = tmp_path / "ours", tmp_path / "stock"
    run_job(partial(titan.rank_main, config, ours, 0, False), 2, ours, replicas=1)
    run_job(partial(titan.stock_main, config, stock, 1), 2, stock, replicas=1)
    torch.testing.assert_close(titan.Curve(ours).read(), titan.Curve(stock).read(), rtol=1e-3, atol=0)


@pytest.mark.titan("0.5")
def test_a_local_balancer_keeps_its_order_through_a_kill(tmp_path, monkeypatch):
    from torchtitan.components.data.balancing import LocalBalancer

    def balanced(*arguments, make=titan.case_config):
        config = make(*arguments)
        config.dataloader.balancer = LocalBalancer.Config(
            window_size=3, cost_fn=lambda one: int(one.input.sum())
        )
        return config

    monkeypatch.setattr(titan, "case_config", balanced)
    given = Namespace(layers=1, steps=4, kills=1, wait=True, undisturbed=False)
    assert titan.compare("llama3", tmp_path, given, [])


@pytest.mark.titan("0.5")
@pytest.mark.parametrize(
    "name",
    [
        "training.disable_accelerator_graphs",
        "parallelism.fsdp_enable_cpu_offloading",
        "dataloader.balancer",
        "moment_cpu_offload_fraction",
    ],
)
def test_a_setting_that_cannot_work_is_refused_by_its_name(name, tmp_path, monkeypatch):
    from torchtitan.components.data.balancing import GlobalBalancer

    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    config = dense(tmp_path)
    table, _, field = name.rpartition(".")
    values = {"disable_accelerator_graphs": False, "balancer": GlobalBalancer.Config()}
    owner = getattr(config, table) if table else config.optim.optimizer.optimizers[0]
    setattr(owner, field, values.get(field, 1))
    with pytest.raises(ConfigError, match=name):
        FaultTolerantTrainer(config)
