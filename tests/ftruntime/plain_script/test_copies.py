"""A launched script that trains without joining the job is stopped at its first optimizer step."""

import ast
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.launch.ranks.local_ranks import start_python
from ftruntime.plain_script import copies
from ftruntime.train.loop.guards import refuse_steps_before_loop

ROOT = Path(__file__).resolve().parents[3]
PLAIN = """
import sys
import torch
import fthsdp
from fthsdp import Trainer
weight = torch.ones(1, requires_grad=True)
weight.sum().backward()
bar = "\\r  0%|   | 0/6 [00:00<?, ?it/s]"
print(bar, end="", file=sys.stderr)
try:
    torch.optim.SGD([weight]).step()
finally:
    print(bar, file=sys.stderr)
open("trained", "w")
"""


@pytest.mark.slow
def test_a_plain_script_under_the_launcher_is_stopped_with_the_remedy(tmp_path):
    (tmp_path / "plain.py").write_text(PLAIN)
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--", "plain.py"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=tmp_path, env=environment)
    assert done.returncode == 1 and not (tmp_path / "trained").exists()
    assert "each replica would train its own copy: import fthsdp's Trainer" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr and "restart 1" not in done.stderr


def test_a_new_process_is_watched_and_keeps_its_own_path_and_sitecustomize(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("OWN = True")
    paths = f"{tmp_path}{os.pathsep}{ROOT}"
    code = (
        "import os, sys, sitecustomize; assert sitecustomize.OWN and 'torch' not in sys.modules; "
        f"assert os.environ['PYTHONPATH'] == {paths!r}; assert 'after_import' in repr(sys.meta_path)"
    )
    with (tmp_path / "errors").open("wb") as errors:
        rank = start_python(["-c", code], {"PYTHONPATH": paths, "FTHSDP_REPLICAS": "2"}, errors)
    assert (rank.wait(60), (tmp_path / "errors").read_text()) == (0, "")


@pytest.fixture
def watched(monkeypatch, tmp_path):
    """Returns a function that makes its argument the script's source, and returns a watched optimizer."""

    def watch(source):
        (tmp_path / "script.py").write_text(source)
        script = ModuleType("__main__")
        script.__file__ = str(tmp_path / "script.py")
        monkeypatch.setitem(sys.modules, "__main__", script)
        monkeypatch.setattr(sys, "argv", ["script.py"])
        monkeypatch.setattr(
            copies, "NOT_THE_SCRIPTS", {n.partition(".")[0] for n in sys.modules} - {"__main__"}
        )
        weight = torch.ones(2, requires_grad=True)
        weight.grad = torch.ones(2)
        optimizer = torch.optim.SGD([weight])
        optimizer.register_step_pre_hook(copies.FirstStep())
        return optimizer

    return watch


def test_only_a_step_on_zeros_is_let_through_in_a_script_that_makes_no_job(watched):
    optimizer = watched("from fthsdp import Trainer")
    with pytest.raises(SystemExit):
        optimizer.step()
    optimizer.zero_grad(set_to_none=False)
    optimizer.step()
    with pytest.raises(SystemExit):
        optimizer.step(closure=lambda: 0.0)


def test_a_script_that_makes_a_job_later_gets_one_warning(watched, capsys):
    optimizer = watched("from fthsdp import Trainer; Trainer()")
    optimizer.step()
    optimizer.step()
    assert capsys.readouterr().err.count("] the script steps SGD") == 1


@pytest.mark.parametrize(
    ("source", "imported", "caller", "remedy"),
    [
        pytest.param(
            "from fthsdp.huggingface import fault_tolerant; fault_tolerant(Trainer)",
            "transformers.trainer",
            "transformers.trainer",
            "use fault_tolerant(Trainer)",
            id="a stock loop, although the script names the adapter",
        ),
        pytest.param(
            "import lightning",
            "lightning.pytorch",
            "lightning.fabric.wrappers",
            "the recipe for Accelerate and Fabric",
            id="Fabric, although Lightning's Trainer is imported",
        ),
    ],
)
def test_a_step_from_a_framework_is_stopped_with_the_remedy_for_its_caller(
    watched, monkeypatch, capsys, source, imported, caller, remedy
):
    optimizer = watched(source)
    monkeypatch.setitem(sys.modules, imported, ModuleType(imported))
    with pytest.raises(SystemExit):
        exec("optimizer.step()", {"__name__": caller, "optimizer": optimizer})
    assert remedy in capsys.readouterr().err


@pytest.mark.parametrize(
    ("source", "in_main", "in_library"),
    [
        ("import fthsdp", False, False),
        ("import fthsdp; from transformers import Trainer; Trainer(fthsdp.local_device())", False, False),
        ("from fthsdp import Trainer", False, True),
        ("from fthsdp import *; Job()", True, True),
        ("import fthsdp as ft; ft.Trainer()", True, True),
        ("import ftruntime.driver; ftruntime.driver.Driver()", True, True),
        ("def main():\n from fthsdp.megatron import MegatronJob as Mine\n Mine()", True, True),
    ],
)
def test_a_module_may_join_only_through_a_name_of_fthsdp(source, in_main, in_library):
    found = [bool(copies.joiners_in(ast.parse(source), imports_count)) for imports_count in (False, True)]
    assert found == [in_main, in_library]


def test_a_step_of_the_optimizer_of_a_job_whose_loop_has_not_begun_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    job = Trainer(model, optimizer, data=DataLoader(torch.ones(4, 1)))
    with refuse_steps_before_loop(job.trainee), pytest.raises(ConfigError, match=r"loop over job\.steps"):
        optimizer.step()
    for step in job.steps(until=1):
        for x in step:
            step.backward(model(x).mean())
