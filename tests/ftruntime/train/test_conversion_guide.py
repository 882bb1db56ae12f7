"""The conversion guide's recipes work in a job of two replicas whose main one is killed and comes back."""

import json
import os
import re
import signal
import struct
import subprocess
import sys
import time
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

from fthsdp import Sharded, Trainer, job_size
from tests.ftruntime.forked_jobs import TIMEOUTS, run_job

from .running import ROOT

pytestmark = pytest.mark.slow
KILLED_AT, GLOBAL_BATCH = 4, 24


def run_recipe(start, script):
    (recipe,) = re.findall(f"```python\n({start}.*?)```", (ROOT / "docs/convert.md").read_text(), re.S)
    exec(recipe, script)


def network():
    torch.manual_seed(0)
    model = torch.nn.Sequential()
    model.blocks = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def _rank(folder, script):
    os.chdir(folder)
    os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", HOME=str(folder))
    script |= {"Path": Path, "ExitStack": ExitStack, "job_size": job_size}
    script |= {"name": "first", "global_batch": GLOBAL_BATCH, "accumulation": 2}
    for start in ("out = ", "recent, ", "batch_size = "):
        run_recipe(start, script)

    def after_update(update):
        if update.step == KILLED_AT and job.me.replica == job.me.life == 0:
            os.kill(os.getpid(), signal.SIGKILL)  # the step is committed, and nobody has logged it
        Path(f"update-{update.step}").write_text(json.dumps([update.samples, update.loss]))
        script["log"](update)
        if update.is_main and job.me.life and update.step > KILLED_AT:
            job.stop()

    model, optimizer = network()
    loader = DataLoader(torch.randn(96, 4), script["batch_size"])
    options = {"state": {"recent": script["recent"]}, "config": {"timeouts": TIMEOUTS}, "batch": "constant"}
    job = Trainer(model, optimizer, loader, accumulation=2, after_update=after_update, **options)
    for step in job.steps(until=1000):
        for x in step:
            time.sleep(0.05)
            loss = torch.nn.functional.dropout(model(x), 0.1).square().mean()
            if not step.warm_up:
                Path(f"draw-{x.sum()}-{step.number}").write_text(str(torch.rand(3).tolist()))
            step.backward(loss)
    script["trackers"].close()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    import torch._dynamo  # noqa: F401 (once for all ranks)
    import wandb
    from torch.utils.tensorboard import SummaryWriter

    folder = tmp_path_factory.mktemp("guide")
    assert (
        run_job(partial(_rank, folder, {"wandb": wandb, "SummaryWriter": SummaryWriter}), 1, folder / "run")
        == 1
    )
    return folder


def wandb_losses(file):
    """Yield the steps and losses of an offline run, whose records are cut to fit into blocks of 32 KiB."""
    from wandb.proto.wandb_internal_pb2 import Record

    content, at, record = file.read_bytes(), 7, b""
    while at + 7 <= len(content):
        _, length, kind = struct.unpack_from("<IHB", content, at)
        record += content[at + 7 : at + 7 + length]
        at += 7 + length
        if -at % (1 << 15) < 7:
            at += -at % (1 << 15)
        if kind in (1, 4):  # a whole record, or its last part
            history, record = Record.FromString(record).history, b""
            row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in history.item}
            if row:
                yield row["_step"], row["loss"]


def test_the_job_keeps_its_batch_and_has_one_folder_and_one_run_with_every_step(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    steps = range(1, len(list(folder.glob("update-*"))) + 1)
    samples, losses = zip(*(json.loads((folder / f"update-{n}").read_text()) for n in steps), strict=True)
    assert set(samples) == {GLOBAL_BATCH}
    draws = [file.read_text() for file in folder.glob("draw-*")]
    assert len(set(draws)) == len(draws) >= 4 * len(steps), "each microbatch has its own noise"

    (out,) = (folder / "results").iterdir()
    points = EventAccumulator(str(out)).Reload().Scalars("loss")
    assert [point.step for point in points] == list(steps)
    assert [point.value for point in points] == pytest.approx(losses)
    turns = list(out.glob("wandb/offline-*/*.wandb"))
    assert len(turns) > 1 and {file.name for file in turns} == {"run-first.wandb"}
    assert {point for file in turns for point in wandb_losses(file)} == set(enumerate(losses, 1))

    line = "global batch is 24 = batch size 6 x accumulation 2 x data-parallel ranks 1 x replicas 2"
    status = subprocess.run(
        [sys.executable, "-m", "fthsdp", "status", folder / "run"], capture_output=True, text=True
    )
    assert line in (folder / "run/output").read_text() and line in " ".join(status.stdout.split())


@pytest.mark.parametrize("rows", [1, 6])
def test_the_global_batch_of_a_stream_that_makes_its_own_batches_gives_their_shape(rows, capfd):
    model, optimizer = network()
    data = Sharded(lambda shard, shards: iter(torch.ones(4, rows, 4)), 1)
    for step in Trainer(model, optimizer, data).steps(until=1):
        for x in step:
            step.backward(model(x).mean())
    said = capfd.readouterr().err
    assert "global batch is 1" in said and (f"shape [{rows}, 4]" in said) == (rows > 1)


@pytest.mark.parametrize("whole", [False, True])
def test_a_compiled_model_trains_as_its_plain_loop(whole):
    class Block(torch.nn.Linear):
        def forward(self, x):
            assert torch.compiler.is_compiling()
            return super().forward(x)

    plain, optimizer = network()
    loader = DataLoader(torch.randn(12, 4), 4)
    for x in loader:
        plain(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    model, optimizer = network()
    for block in model.blocks:
        block.__class__ = Block
    if whole:
        model = torch.compile(model)
    else:
        run_recipe("for block", {"model": model})
    with torch.compiler.set_stance(force_backend="aot_eager"):  # Inductor's C++ would take a minute
        for step in Trainer(model, optimizer, loader).steps(until=len(loader)):
            for x in step:
                step.backward(model(x).square().mean())
    torch.testing.assert_close(list(model.parameters()), list(plain.parameters()))


def test_the_recipe_for_float16_trains_as_its_plain_loop():
    plain, optimizer = network()
    loader, scaler = (
        DataLoader(list(zip(*5 * torch.randn(2, 120, 4), strict=True)), 4),
        torch.amp.GradScaler("cpu"),
    )
    for x, y in loader:
        with torch.autocast("cpu", torch.float16):
            loss = mse_loss(plain(x), y)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(plain.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    model, optimizer = network()
    script = globals() | {
        "model": model,
        "optimizer": optimizer,
        "loader": loader,
        "device": torch.device("cpu"),
    }
    run_recipe("scaler = ", script)
    assert script["scaler"].state_dict() == scaler.state_dict() and scaler.get_scale() < 65536
    torch.testing.assert_close(list(model.parameters()), list(plain.parameters()), rtol=0, atol=1e-3)


def test_a_tracker_that_cannot_start_gets_its_points_later(tmp_path):
    run = mock.MagicMock()
    wandb = mock.Mock(init=mock.Mock(side_effect=[ConnectionError("no server"), nullcontext(run)]))
    script = {"wandb": wandb, "SummaryWriter": mock.MagicMock(), "ExitStack": ExitStack}
    script |= {"name": "first", "out": tmp_path}
    run_recipe("recent, ", script)
    with pytest.raises(ConnectionError, match="no server"):
        script["log"](mock.Mock(step=1, loss=0.5, is_main=True))
    for step in (2, 3):
        script["log"](mock.Mock(step=step, loss=0.5, is_main=True))
    assert [call.kwargs["step"] for call in run.log.call_args_list] == [1, 2, 3]
