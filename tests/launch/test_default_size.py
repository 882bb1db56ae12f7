"""One warning tells of the second replica that a line without ``--replicas`` starts."""

import pytest
from click.testing import CliRunner

from fthsdp.commands.hosts import launch
from ftruntime.launch import command


@pytest.mark.parametrize(
    ("options", "script", "replicas", "warnings"),
    [
        ("", "import fthsdp", 2, 1),
        ("--ranks 8 --", "import fthsdp", 2, 1),
        ("", "import package_with_a_trainer", 2, 1),
        ("", "import torch", 1, 0),
        ("--replicas 2 --", "import fthsdp", 2, 0),
        ("--nproc-per-node 8", "import fthsdp", 1, 0),
        ("--ranks 8 --max-restarts 3", "import fthsdp", 1, 0),
    ],
)
def test_only_the_default_of_two_replicas_warns(options, script, replicas, warnings, tmp_path, monkeypatch):
    launched, said = [], []

    class Job:
        def __init__(self, options, start_rank):
            launched.append(options.replicas)

        def run(self):
            if "trainer" in script and launched == [1]:
                raise command.UnexpectedTrainer
            return True

    monkeypatch.setattr(command, "LaunchedJob", Job)
    monkeypatch.setattr(command, "say", said.append)
    monkeypatch.setenv(command.NOTICE, "30")  # a torchrun line would leave it set
    (tmp_path / "train.py").write_text(script)
    CliRunner().invoke(launch, [*options.split(), str(tmp_path / "train.py")], catch_exceptions=False)
    assert (launched[-1], sum("--replicas 1" in line for line in said)) == (replicas, warnings)
