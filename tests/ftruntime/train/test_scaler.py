"""A Trainer with ``scaler=`` has the scales and the weights of the plain loop with that GradScaler."""

import json
import math
import pickle
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.amp import GradScaler
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer, replica_mesh
from ftruntime.train.state._grad_scaler import advance
from tests.processes import Processes

pytestmark = pytest.mark.forks

STEPS = 12
ROWS = torch.arange(STEPS * 24.0).sin().view(-1, 3)


def network():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 8), nn.SiLU(), nn.BatchNorm1d(8), nn.Linear(8, 3))
    return model, torch.optim.SGD(model.parameters(), 0.1, 0.5), GradScaler("cpu", 2.0**19, growth_interval=2)


def loss_of(model, x, dtype=torch.float16):
    with torch.autocast("cpu", dtype):
        return (model(x).float() - x).square().mean()


@pytest.mark.parametrize(("count", "name"), [(1, None), (2, None), (2, "main")])
def test_overflows_change_the_scale_as_in_the_plain_loop_and_warn_nobody(count, name, capfd, recwarn):
    plain, optimizer, scaler = network()
    expected, found = [], []
    for batch in ROWS.split(8):
        losses = [loss_of(plain, x) / count for x in batch.chunk(count)]
        for loss in losses:
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        norm = float(nn.utils.clip_grad_norm_(plain.parameters(), 0.5).nan_to_num(math.inf, math.inf))
        seen = float(plain[0].weight.grad.norm()) if norm < math.inf else 0.0
        expected.append([scaler.get_scale(), sum(losses).item(), norm, seen])
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    def before_update(update):
        assert model[0].weight.grad.nan_to_num(0, 0, 0).abs().max() < 9, "unscaled, also after an overflow"
        seen = 0.0 if update.skipped else float(model[0].weight.grad.norm())
        found.append([scaler.get_scale(), update.loss, update.grad_norm, seen])

    model, optimizer, scaler = network()
    options = {"accumulation": count, "losses": name and {name: model}, "config": {"max_skipped": 1}}
    job = Trainer(
        model,
        optimizer,
        DataLoader(ROWS, 8 // count),
        scaler=scaler,
        max_norm=0.5,
        before_update=before_update,
        **options,
    )
    for step in job.steps(STEPS):
        for x in step:
            step.backward(loss_of(model, x), name=name)
    assert 2 < [norm for _, _, norm, _ in expected].count(math.inf) < STEPS - 4
    torch.testing.assert_close(found, expected, rtol=2e-3, atol=0)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=2e-4)
    assert "WARNING" not in capfd.readouterr().err
    assert not [warning for warning in recwarn if warning.category is RuntimeWarning]


@pytest.mark.parametrize("options", [(3.3, 1.7, 0.3, 2), (2.0**126, 2.0, 0.5, 1)])
def test_the_scale_advances_as_torchs_own(options):
    own, stock, param = GradScaler("cpu", *options), GradScaler("cpu", *options), nn.Parameter(torch.ones(()))
    for is_finite in map(int, "1110011111010111"):
        stock.scale(param)
        param.grad = torch.tensor(1.0 if is_finite else math.inf)
        stock.step(torch.optim.SGD([param]))
        stock.update()
        advance(own, is_finite)
        assert own.state_dict() == stock.state_dict()


def trained(dtype, **options):
    model, optimizer, _ = network()
    job = Trainer(model, optimizer, DataLoader(ROWS, 4), accumulation=2, **options)
    for step in job.steps(3):
        for x in step:
            step.backward(loss_of(model, x, dtype))
    return job.config.initial_digest, job.config.ftar.buckets, [p.tolist() for p in model.parameters()]


def test_a_disabled_scaler_changes_nothing_and_only_float16_gets_one_warning(capfd):
    disabled = GradScaler("cpu", enabled=False)
    assert trained(torch.bfloat16, scaler=disabled) == trained(torch.bfloat16)
    assert "float16" not in capfd.readouterr().err
    trained(torch.float16, scaler=disabled)
    (line,) = (line for line in capfd.readouterr().err.splitlines() if "float16" in line)
    assert "scaler=" in line and "bfloat16" in line


@pytest.mark.parametrize(
    ("is_given", "body"),
    [
        (True, "step.backward(scaler.scale(loss))"),
        (True, "step.backward(loss); scaler.step(optimizer)"),
        (True, "loss.backward(); step.record(loss)"),
        (False, "scaler.scale(loss).backward(); scaler.step(optimizer); scaler.update()"),
        (False, "scaler.scale(1e-6 * loss).backward(); scaler.step(optimizer); scaler.update()"),
    ],
)
def test_a_loop_that_scales_by_itself_is_refused_in_its_warm_up(is_given, body):
    model, optimizer, scaler = network()
    with pytest.raises(ConfigError, match="scaler="):
        for step in Trainer(model, optimizer, DataLoader(ROWS, 4), scaler=scaler if is_given else None).steps(
            1
        ):
            assert step.warm_up
            for x in step:
                exec(
                    body, {"step": step, "scaler": scaler, "optimizer": optimizer, "loss": loss_of(model, x)}
                )
    assert "step" not in vars(scaler)


def test_what_cannot_work_with_a_scaler_is_refused_at_the_start():
    with pytest.raises(ConfigError, match=r"scaler is a float.*GradScaler"):
        trained(torch.float16, scaler=1024.0)
    with pytest.raises(ConfigError, match=r"exclude.*use skip"):
        trained(torch.float16, scaler=GradScaler("cpu"), config={"not_finite": "exclude"})


@pytest.mark.parametrize("hook", ["before_update", "after_update"])
@pytest.mark.parametrize("call", ["unscale_(optimizer)", "step(optimizer=optimizer)", "update()"])
def test_a_hook_that_does_the_trainers_work_with_the_scaler_is_refused(hook, call):
    model, optimizer, scaler = network()
    hooks = {hook: lambda update: eval(f"scaler.{call}", {"scaler": scaler, "optimizer": optimizer})}
    with pytest.raises(ConfigError, match="remove that line"):
        for step in Trainer(model, optimizer, DataLoader(ROWS, 4), scaler=scaler, **hooks).steps(1):
            for x in step:
                step.backward(loss_of(model, x))


def test_a_hook_may_pickle_the_scaler_and_train_another_model_with_it():
    scaler, other = GradScaler("cpu", 4.0), nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([other], 1.0)

    def hook(update):
        assert "step" not in vars(pickle.loads(pickle.dumps(scaler)))
        optimizer.zero_grad()
        with torch.enable_grad():
            scaler.scale(other).backward()
        scaler.step(optimizer)
        scaler.update()

    trained(torch.float16, scaler=scaler, after_update=hook)
    assert other.item() == -3


def test_a_hook_may_set_the_scale():
    scaler = GradScaler("cpu")
    trained(torch.float16, scaler=scaler, after_update=lambda update: scaler.update(128.0))
    assert scaler.get_scale() == 128


@pytest.mark.parametrize("weights", [(900, 0), (0, 900), (900, 1)])
def test_unequal_weights_do_not_make_the_gradients_that_fsdp_holds_overflow(weights, request):
    plain, model = network()[0][:1], network()[0][:1]
    fully_shard(model, mesh=replica_mesh(), mp_policy=MixedPrecisionPolicy(torch.float16))
    request.addfinalizer(torch.distributed.destroy_process_group)
    job = Trainer(
        model,
        torch.optim.SGD(model.parameters()),
        DataLoader(ROWS, 4),
        accumulation=2,
        scaler=GradScaler("cpu"),
    )
    for step in job.steps(1):
        plain.zero_grad()
        for index, x in enumerate(step):
            model.set_requires_gradient_sync(index == 1)
            step.backward(model(x).float().square().mean(), weights[index])
            (plain(x).square().mean() * weights[index] / sum(weights)).backward()
    assert job.last_update.grad_norm == pytest.approx(
        float(nn.utils.clip_grad_norm_(plain.parameters(), 9)), 2e-3
    )


def test_an_adapter_that_counts_its_tokens_first_scales_them_all_alike():
    model, roots = nn.Linear(1, 1), []
    options = {"accumulation": 2, "scaler": GradScaler("cpu", 64.0), "warm_up": False}
    job = Trainer(model, torch.optim.SGD(model.parameters()), DataLoader([63, 1]), **options)
    for step in job.steps(1):
        step._foresee(float)
        for tokens in map(float, step):
            loss = tokens * model.bias.sum()
            loss.register_hook(lambda gradient: roots.append(float(gradient)))
            step.backward(loss, tokens)
    assert roots == [63, 1] and job.last_update.grad_norm == (63 * 63 + 1) / 64


SCALED = """
import torch, fthsdp
torch.manual_seed(0)
model, loader = torch.nn.Linear(8, 8).cuda(), torch.utils.data.DataLoader(torch.randn(400, 8), 2)
scaler = torch.amp.GradScaler(init_scale=2.0**19, growth_interval=2)
options = dict(scaler=scaler, batch="constant", max_norm=1.0, save_every=4, config=dict(max_skipped=1))
for step in fthsdp.Trainer(model, torch.optim.AdamW(model.parameters()), loader, **options).steps(14):
    for x in step:
        with torch.autocast("cuda"):
            loss = model(x).float().square().mean()
        step.backward(loss)
assert scaler.get_scale() < 2**22, "it has overflowed"
"""


@pytest.mark.slow
def test_the_crash_test_spares_a_job_on_gpus_that_overflows(crashtest, tmp_path):
    (tmp_path / "train.py").write_text(SCALED)
    crash = {"kind": "crash", "step": 2, "point": "compute.bucket", "rank": [1, 0]}
    command = "fthsdp launch --replicas 2 -- train.py"
    assert crashtest(command, faults=[crash], mock_gpu="h100:8", folder=tmp_path).ok


DIVERGING = """
import torch, fthsdp
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(9, 1))
options = dict(scaler=torch.amp.GradScaler("cpu", 16.0), config=dict(max_skipped=3))
for step in fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), loader, **options).steps(99):
    for x in step:
        step.backward({})
"""


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "last"), [("model(x) * torch.nan", 3), ("(0 * model(x)).sqrt()", 7)])
def test_a_loss_that_stays_nan_ends_the_job_and_so_does_a_gradient_at_the_scale_1(tmp_path, loss, last):
    (tmp_path / "train.py").write_text(DIVERGING.format(loss))
    with Processes(tmp_path) as job:
        job.start(sys.executable, "train.py")
        assert job.statuses() != [0] and f"the job stops at step {last}:" in job.output, job.diagnosis()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "replicas", "ranks"),
    [
        ("fsdp_that_sums_in_float16", 1, 2),
        ("fsdp", 2, 2),
        pytest.param("lora", 1, 1, marks=pytest.mark.nightly),
        pytest.param("lora_without_fused_adam", 2, 1, marks=pytest.mark.nightly),
    ],
)
def test_a_job_has_its_stock_runs_scales_and_weights_through_a_requeue_and_a_kill(
    tmp_path, name, replicas, ranks
):
    script = [Path(__file__).with_name("float16_jobs.py"), name]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    launch = ["launch", "--replicas", replicas, "--ranks", ranks, "--", *script]
    with Processes(tmp_path) as job:
        job.patience_s = 1200.0
        job.start(*torchrun, "--nproc-per-node", replicas * ranks, *script)
        assert job.statuses() == [0], job.diagnosis()
        launcher = job.fthsdp(*launch)
        job.runs_until((tmp_path / "requeue").exists)
        launcher.terminate()
        job.statuses()
        (tmp_path / "requeued").touch()
        job.fthsdp(*launch)
        assert job.statuses() == [0] and (tmp_path / "killed").exists(), job.diagnosis()

    stock, own = (
        sorted({tuple(json.loads(line)) for line in (tmp_path / who).read_text().splitlines()})
        for who in ("stock", "own")
    )
    scales = [scale for _, scale in stock]
    assert own == stock and sorted(scales) != scales != sorted(scales, reverse=True)
    expected = torch.load(tmp_path / "stock.pt")
    for replica in range(replicas):
        distance = float((torch.load(tmp_path / f"{replica}.pt") - expected).norm() / expected.norm())
        print(f"log2 of the scales: {[round(math.log2(one)) for one in scales]}; {distance:.1e} off")
        assert distance < 0.02
    assert "not finite" not in job.output and "RuntimeWarning" not in job.output
