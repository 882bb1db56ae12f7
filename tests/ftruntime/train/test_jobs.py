"""Ordinary scripts in real processes: through kills, pauses and mistakes (``jobs.py`` has the scripts)."""

import copy
import difflib
import json
import re
import runpy
import subprocess
import sys

import pytest
import torch
from click.testing import CliRunner
from torch.testing import assert_close

from fthsdp.cli import main

from .running import ROOT, end_equal
from .scripts import loss_of, two_optimizers


def run(folder, *names):
    command = [sys.executable, "-m", "tests.ftruntime.train.jobs", str(folder), *names]
    subprocess.run(command, cwd=ROOT, timeout=900, check=True)


def output(folder, status=0, starts=(1, 1)):
    """``starts``: of each replica."""
    text = (folder / "output").read_text()
    lives = tuple(int(file.read_text()) for file in sorted(folder.glob("lives/*.lives")))
    assert (int((folder / "status").read_text()), lives) == (status, starts), text
    return text


def not_exercised(folder):
    """By ``fthsdp check``, which must find the job well."""
    found = CliRunner().invoke(main, ["check", "--json", str(folder)])
    assert found.exit_code == 0, found.output
    return set(json.loads(found.stdout)["not_exercised"])


def replayed(folder, updates):
    """The job ``habits`` by torch alone: gradients by weight, buffers averaged over the ranks."""
    from .jobs import habits_model, habits_rates

    model = habits_model()
    model.load_state_dict(torch.load(folder / "begin-0-0.pt"))
    ema, optimizers = torch.optim.swa_utils.AveragedModel(model), two_optimizers(model)
    for number, update in enumerate(updates):
        ranks = [f"{replica}-{position}" for replica in range(update["replicas"]) for position in (0, 1)]
        batches = [torch.load(folder / f"batch-{number}-{rank}.pt") for rank in ranks]
        copies = [copy.deepcopy(model) for _ in ranks]
        loss = sum(loss_of(one, x, y) * weight for one, (x, y, weight) in zip(copies, batches, strict=True))
        loss = loss / sum(weight for *_, weight in batches)
        loss.backward()
        for name, param in model.named_parameters():
            param.grad = sum(one.get_parameter(name).grad for one in copies)
        for name, buffer in model.named_buffers():
            buffer.copy_(sum(one.get_buffer(name) for one in copies) / len(copies))
        norm = torch.nn.utils.get_total_norm([param.grad for param in model.parameters()])
        assert (update["loss"], update["grad_norm"]) == pytest.approx((loss.item(), norm.item()), rel=1e-3)
        for optimizer, rate in zip(optimizers, habits_rates(number), strict=True):
            optimizer.param_groups[0]["lr"] = rate
            optimizer.step()
        ema.update_parameters(model)
    return model.state_dict(), ema.state_dict()


@pytest.mark.slow
@pytest.mark.real_time
def test_ordinary_training_scripts_survive_kills_and_pauses(tmp_path):
    run(tmp_path, "habits", "pause", "resumed", "break", "resharded")
    folder = tmp_path / "habits"
    assert "takes the job's initial state" in output(folder, starts=(1, 2))
    ends = [torch.load(file) for file in sorted(folder.glob("end-*.pt"))]
    assert_close([end[:2] for end in ends], [ends[0][:2]] * 4, rtol=0, atol=0)
    assert_close(ends[0][:2], replayed(folder, ends[0][2]), rtol=1e-3, atol=1e-4)
    assert [u["step"] for end in ends for u in end[2] if u["is_main"]] == list(range(1, 17))
    assert not not_exercised(folder) & {"equality", "gradient", "exactly_once"}

    for name, starts in (("pause", (1, 1)), ("resumed", (2, 2))):
        first, second = re.findall(r"ends at 12 with (-?\d+\.\d+)", output(tmp_path / name, starts=starts))
        assert first == second and not_exercised(tmp_path / name) >= {"equality", "gradient"}
    assert "evaluated step 5" in output(tmp_path / "pause")
    assert output(tmp_path / "break", starts=(1,)).count("ends at 3") == 2

    folder = tmp_path / "resharded"
    output(folder, starts=(1,)), output(folder / "next", starts=(1,))
    assert_close(torch.load(folder / "next/begin-0.pt"), torch.load(folder / "end-1.pt"), rtol=0, atol=0)


@pytest.mark.slow
def test_script_mistakes_end_the_job_and_are_named(tmp_path):
    run(tmp_path, "drift", "mistake", "refused")
    text = output(tmp_path / "drift", 1)
    assert "differ in 2.bias at step 4" in text and "corruption" not in text
    text = output(tmp_path / "mistake", 1, (2, 2))
    assert (
        "out of retries after 2 starts that failed at step 4: FileNotFoundError" in text
        and "in mistake" in text
    )
    text = output(tmp_path / "refused", 1, (1, 1))
    assert re.search(r"calls optimizer.step\(\).*\(jobs.py, line \d+\)", text) and "Traceback" not in text
    assert "cannot go on: min_replicas is 2" in text


def both(folder, file, load=torch.load):
    """What an example has saved, without and with a kill."""
    output(folder / "undisturbed"), output(folder / "killed", starts=(1, 2))
    return load(folder / "undisturbed" / file), load(folder / "killed" / file)


@pytest.mark.slow
def test_the_examples_give_undisturbed_results_despite_failures(tmp_path):
    run(tmp_path, "gpt", "resnet", "llama")
    assert_close(*both(tmp_path / "resnet", "resnet.pt"), rtol=0, atol=0)
    # The bias of keys has no gradient but rounding errors, which Adam scales up.
    models = [
        {k: v for k, v in m.items() if "in_proj_bias" not in k} for m in both(tmp_path / "gpt", "gpt.pt")
    ]
    assert_close(*models, rtol=0, atol=1e-5)
    losses = dict(re.findall(r"step (\d+): validation loss ([\d.]+)", output(tmp_path / "gpt/undisturbed")))
    assert float(losses["16"]) < float(losses["0"]) - 0.3
    losses = re.findall(r"replica 0 step \d+ loss ([\d.]+)", output(tmp_path / "llama", starts=(1, 2)))
    assert float(losses[-1]) < float(losses[0]) - 0.3
    assert end_equal(tmp_path / "llama/p.0", tmp_path / "llama/p.1")


@pytest.mark.slow
def test_grpo_learns_as_if_undisturbed_and_diloco_equals_its_definition_through_a_kill(tmp_path):
    run(tmp_path, "grpo", "diloco")
    assert_close(*both(tmp_path / "grpo", "grpo.pt"), rtol=0, atol=1e-4)
    assert float(re.findall(r"reward ([\d.]+)", output(tmp_path / "grpo/undisturbed"))[-1]) > 0.8

    folder = tmp_path / "diloco"
    output(folder, starts=(1, 2))
    example = runpy.run_path(str(ROOT / "examples/diloco.py"))
    model, outer, _ = example["build"]()
    lives = {life: copy.deepcopy(model) for life in ("00", "10", "11")}
    inner = {life: torch.optim.AdamW(own.parameters(), lr=3e-3) for life, own in lives.items()}
    for number in range(example["OUTER_STEPS"]):
        files = {file.stem[-2:]: file for file in folder.glob(f"batches-{number}-*.pt")}
        for life, file in files.items():
            lives[life].load_state_dict(model.state_dict())
            for x, y in torch.load(file):
                inner[life].zero_grad()
                torch.nn.functional.mse_loss(lives[life](x), y).backward()
                inner[life].step()
        for name, param in model.named_parameters():
            ends = torch.stack([lives[life].get_parameter(name) for life in files])
            param.grad = (param - ends.mean(0)).detach()
        outer.step()
    assert_close(torch.load(folder / "diloco.pt"), model.state_dict(), rtol=0, atol=1e-4)


@pytest.mark.slow
def test_lora_and_the_trainer_of_transformers_end_as_if_undisturbed(tmp_path):
    from safetensors.torch import load_file

    run(tmp_path, "lora", "huggingface")
    one, other = both(tmp_path / "lora", "adapter/adapter_model.safetensors", load_file)
    assert_close(one, other, rtol=0, atol=1e-5)
    assert len(one) == 12 and all(tensor.abs().max() > 5e-4 for tensor in one.values())

    folder = tmp_path / "huggingface"
    output(folder, starts=(1, 2))
    best, last = (load_file(folder / f"stock/checkpoint-{step}/model.safetensors") for step in (4, 8))
    assert_close(load_file(folder / "tolerant/checkpoint-8/model.safetensors"), last, rtol=0, atol=2e-5)
    _, loss = torch.load(folder / "end-stock.pt")
    for replica in (0, 1):
        assert_close(torch.load(folder / f"end-{replica}.pt"), (best, loss), rtol=0, atol=2e-5)


@pytest.mark.slow
def test_replicas_of_transformers_have_one_history_and_evaluate_each_step_once_through_a_kill(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    run(tmp_path, "huggingface_logs")
    folder = tmp_path / "huggingface_logs"
    output(folder, starts=(2, 1))
    logged, evaluated = list(range(1, 19)), list(range(3, 19, 3))
    assert sorted(map(int, (folder / "evaluated").read_text().split())) == evaluated
    assert {path.name for path in folder.glob("out/checkpoint-*")} == {f"checkpoint-{n}" for n in evaluated}
    history = json.loads((folder / "out/trainer_state.json").read_text())["log_history"]
    (board,) = (EventAccumulator(str(path)).Reload() for path in folder.glob("out/runs/*"))
    for name, tag, steps in ("loss", "train/loss", logged), ("eval_loss", "eval/loss", evaluated):
        assert [entry["step"] for entry in history if name in entry] == steps
        assert [point.step for point in board.Scalars(tag)] == steps
    table = [line for line in (folder / "out/README.md").read_text().splitlines() if line.startswith("| ")]
    assert [int(line.split("|")[3]) for line in table[1:]] == evaluated


@pytest.mark.parametrize("name", ["gpt", "fsdp2"])
def test_an_example_differs_from_its_plain_version_by_at_most_twelve_lines(name):
    plain, tolerant = ((ROOT / f"examples/{name}{end}.py").read_text().splitlines() for end in ("", "_ft"))
    signs = [line[0] for line in difflib.ndiff(plain, tolerant) if line[1:].strip()]
    assert 0 < signs.count("+") <= 12 and signs.count("-") <= 12
