"""What docs/gpus.md promises for every torch. ``.ci/oldest`` runs this file on the oldest ones."""

import os
import re
import sys
import tomllib

import pytest
import torch
from click.testing import CliRunner
from packaging.requirements import Requirement

from fthsdp.cli import main
from ftruntime.compat.torch_version import is_torch_old
from tests.processes import FTHSDP, ROOT, Processes

NEEDS_MORE = [
    "launch --replicas 2 -- converted.py",
    "launch --replicas 2 -- plain.py",
    "launch --standalone --nproc-per-node 2 converted.py",
    "launch --standalone -m fthsdp.titan",
    "launch --mock-gpu h100 -- plain.py",
    "node 127.0.0.1:9 -- converted.py",
    "run --mock-gpu h100 -- plain.py",
    "crashtest -- converted.py",
    "crashtest -- torchrun --standalone converted.py",
    "crashtest -- fthsdp launch -- converted.py",
    "crashtest --mock-gpu h100 -- plain.py",
    "doctor",
    "fuzz --simulator",
]
KILLED_IN_A_SAVE = """
import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
start = 0
if sys.argv[1:]:
    saved = torch.load(sys.argv[2])
    start = saved["step"]
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
print(f"begins at {start}")

class Kills:
    def __reduce__(self):
        os.kill(os.getpid(), 9)

for step in range(start + 1, 7):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if step % 2 == 0 and dist.get_rank() == 0:
        state = {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state | {"last": Kills() if (start, step) == (0, 6) else None}, f"ckpt-{step}.pt")
dist.barrier()
dist.destroy_process_group()
"""

only_old = pytest.mark.skipif(not is_torch_old(), reason="needs a torch before 2.11: .ci/oldest")


@pytest.fixture(autouse=True)
def torchrun_on_the_path(monkeypatch):
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)


def script_of(guide):
    return re.search(r"```python\n(.*?)```", (ROOT / "docs" / guide).read_text(), re.S)[1]


@pytest.mark.parametrize(
    ("version", "is_old"),
    [("2.9.1+cu126", True), ("2.10.0", True), ("2.11.0a0+eb65b36914.nv26.2", False), ("3.0.0", False)],
)
def test_a_prerelease_counts_as_its_release(monkeypatch, version, is_old):
    monkeypatch.setattr(torch.version, "__version__", version)
    assert is_torch_old() == is_old


def test_no_requirement_limits_triton_and_no_extra_limits_torch():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [Requirement(line) for lines in project["optional-dependencies"].values() for line in lines]
    assert not [one for one in extras if one.name == "torch" or (one.name == "triton" and one.specifier)]


def test_the_extra_rdma_brings_nixl_or_fails_on_any_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (nixl,) = map(Requirement, project["optional-dependencies"]["rdma"])
    assert nixl.name == "nixl" and "python" not in str(nixl.marker)


@pytest.mark.parametrize("line", NEEDS_MORE)
def test_a_command_that_needs_a_newer_torch_starts_nothing(tmp_path, monkeypatch, line):
    if not is_torch_old():
        monkeypatch.setattr(torch.version, "__version__", "2.10.0")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FTHSDP_TOKEN", "a secret of sixteen bytes")
    (tmp_path / "plain.py").write_text("import torch")
    (tmp_path / "converted.py").write_text("from fthsdp import Trainer")
    result = CliRunner().invoke(main, line.split())
    (said,) = result.output.splitlines()
    assert result.exit_code == 2 and f"torch 2.11 or newer, not {torch.version.__version__}" in said
    assert sorted(file.name for file in tmp_path.iterdir()) == ["converted.py", "plain.py"]


@only_old
@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ["-c", "from fthsdp import Trainer"],
        ["-c", "import fthsdp.huggingface"],
        ["-c", "import fthsdp.megatron"],
        ["-m", "fthsdp.titan"],
        ["-m", "pytest", "-q", "--pyargs", "conformance"],
    ],
    ids=lambda words: words[-1],
)
def test_a_program_that_needs_a_newer_torch_ends_with_one_line(tmp_path, words):
    with Processes(tmp_path) as program:
        program.start(sys.executable, *words)
        assert program.statuses() == [2], program.output
        assert f"torch 2.11 or newer, not {torch.__version__}" in program.output
        assert len(program.output.strip().splitlines()) == 1 or "pytest" in words
        assert "Traceback" not in program.output


@pytest.mark.slow
@pytest.mark.nightly
def test_the_guides_unchanged_script_is_restarted_after_a_hang(tmp_path):
    (tmp_path / "ddp.py").write_text(script_of("unchanged-script.md"))
    with Processes(tmp_path, FTHSDP_HANG_SECONDS="10") as job:
        job.fthsdp("launch", "--standalone", "--nproc-per-node", 2, "ddp.py")
        assert job.statuses() == [0], job.diagnosis()
        assert re.findall(r"saved step (\d+)", job.output) == ["10", "20", "30", "40"]
        assert "rank 1: it is in load_batch" in job.output


@pytest.mark.slow
@pytest.mark.nightly
def test_an_unchanged_script_resumes_after_a_kill_and_the_status_shows_it(tmp_path):
    (tmp_path / "train.py").write_text(KILLED_IN_A_SAVE)
    with Processes(tmp_path) as job:
        logs = ["--tee=3", "--log-dir=logs"]
        job.fthsdp("launch", "--nproc-per-node=2", *logs, "--resume=--resume {file}", "train.py")
        assert job.statuses() == [0], job.diagnosis()
        assert re.findall(r"\[default0\]:begins at (\d)", job.output) == ["0", "4"]
        job.start(*FTHSDP, "status", "run")
        assert job.statuses() == [0] and "SIGKILL" in job.output.rpartition("done")[2], job.diagnosis()


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("launcher", ["", "torchrun --standalone", "fthsdp launch --standalone"])
def test_the_crash_test_finds_the_bug_of_the_guides_script_and_passes_its_fix(tmp_path, launcher):
    script = script_of("crash-test.md")
    if launcher:
        script = script.replace('"optimizer": optimizer}', '"optimizer": optimizer, "scheduler": scheduler}')
    (tmp_path / "plain.py").write_text(script)
    kill = '--faults=[{"kind":"job_killed","step":5,"point":"compute.launch"}]'
    with Processes(tmp_path) as test:
        test.fthsdp("crashtest", kill, "--", *launcher.split(), "plain.py")
        assert test.statuses() == [0 if launcher else 1], test.diagnosis()
        assert ("PASSED" if launcher else "StepLR.last_epoch") in test.output


@pytest.mark.slow
@pytest.mark.nightly
def test_emulate_validate_and_a_projects_own_pytest_run(tmp_path):
    (tmp_path / "test_own.py").write_text("def test_own(crashtest): assert callable(crashtest)")
    with Processes(tmp_path) as commands:
        commands.fthsdp("emulate", "-q", "--replicas", 3, "--ranks-per-replica", 2, "--faults", "table")
        commands.fthsdp("validate", ROOT / "examples/jobs/workstation.yaml")
        commands.start(sys.executable, "-m", "pytest", "-q", "test_own.py")
        assert commands.statuses() == [0, 0, 0], commands.diagnosis()
