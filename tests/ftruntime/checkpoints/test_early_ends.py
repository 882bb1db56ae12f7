"""A chain of starts that end early needs a bounded disk, and loses no model that its user has built on."""

import json
import runpy
import shutil
import sys
from pathlib import Path

import pytest

from ftruntime.checkpoints._early_ends import last_steps_before
from ftruntime.checkpoints.catalogue import recorded, step_in
from ftruntime.checkpoints.runs import Run
from ftruntime.protocol.config import JobConfig, Origin
from tests.ftruntime.stores.disk import small_disk
from tests.ftruntime.train.alone import await_storage
from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]
SCRIPT = """
import json, sys, time, torch
from pathlib import Path
from fthsdp import Trainer

given = json.loads(Path("given").read_text())
torch.manual_seed(0)
model = torch.nn.Linear(256, given.pop("width", 1))
end, way, until = given.pop("end"), given.pop("way", "stop"), given.pop("until", 99)
state = {"clock": {"began": time.time()}} if given.pop("has_clock", False) else {}
config = {"checkpoints_kept": given.pop("kept", 2)}
loader = torch.utils.data.DataLoader(torch.randn(2, 256))
optimizer = torch.optim.SGD(model.parameters(), 1e-3)
job = Trainer(model, optimizer, loader, state=state, config=config, **{"save_every": 99} | given)
for step in job.steps(until):
    if way == "stop" and step.number == end - 1:
        job.stop()
    if way == "break" and step.number == end:
        break
    if way == "exit" and step.number == end:
        sys.exit(0)
    for x in step:
        step.backward(model(x).square().mean())
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Runs the next start of a Slurm job in this process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    Path("train.py").write_text(SCRIPT)

    def run(end, variables=(), **given):
        Path("given").write_text(json.dumps({"end": end, **given}))
        usual = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": str(end), "FTHSDP_CHECKPOINTS": "place"}
        with monkeypatch.context() as patch:
            for name, value in (usual | dict(variables)).items():
                patch.setenv(name, value)
            runpy.run_path("train.py")
        await_storage()

    return run


def steps():
    return sorted(map(step_in, recorded(Path("place"))))


@pytest.mark.parametrize("habit", [{}, {"way": "break"}, {"has_clock": True}], ids=str)
def test_the_newest_early_ends_stay_and_an_older_one_goes_with_a_line(start, capfd, habit):
    for end in (2, 4, 6):
        start(end, **habit)
    assert steps() == [4, 6]
    assert any(
        "deleted checkpoint" in line and "step-2-" in line for line in capfd.readouterr().err.split("\n")
    )


@pytest.mark.parametrize("why", ["until", "data", "touch", "branch", "branch elsewhere"])
def test_a_finished_chosen_or_branched_model_stays(start, why):
    start(2, until=2 if why == "until" else 99, epochs=1 if why == "data" else 9)
    (path,) = recorded(Path("place"))
    if why == "touch":
        path.with_name(f"keep-{path.name}").touch()
    if "branch" in why:
        place = "place" if why == "branch" else "elsewhere"
        start(3, {"SLURM_JOB_ID": "8", "FTHSDP_BEGIN_WITH": str(path), "FTHSDP_CHECKPOINTS": place}, epochs=9)
    for end in (4, 6, 8):
        start(end, epochs=9)
    assert steps() == [2, *[3] * (why == "branch"), 6, 8]


@pytest.mark.parametrize(("copies", "save_every"), [(8, 1), (4, 99)])
def test_a_long_chain_loses_no_step_on_a_small_disk(start, copies, save_every):
    with small_disk(Path("place"), f"{copies * 4 + 2}m"):
        for end in range(3, 33, 3):
            start(end, width=4096, kept=3, save_every=save_every)
            assert steps()[-1] == end
        assert {24, 27, 30} <= set(steps())


def test_launches_and_pods_keep_the_end_from_which_other_settings_began(start, tmp_path):
    with Processes(tmp_path) as job:
        for end, way in ((2, "stop"), (4, "break"), (6, "exit"), (8, "stop"), (10, "stop")):
            if end == 8:
                shutil.rmtree("run")
            Path("given").write_text(json.dumps({"end": end, "way": way, "max_norm": 1 + (end > 2)}))
            job.fthsdp("launch", "--folder=run", "--checkpoints=place", "--", "train.py")
            assert job.statuses() == [0], job.output
    assert steps() == [2, 8, 10], job.output


def test_the_last_end_of_each_argument_stays(start, tmp_path):
    with Processes(tmp_path) as job:
        for end, weight in ((2, 1), (4, 1), (6, 2), (8, 2), (10, 3), (12, 4)):
            Path("given").write_text(json.dumps({"end": end, "kept": 1}))
            job.fthsdp("launch", "--folder=run", "--checkpoints=place", "--", "train.py", f"--kl={weight}")
            assert job.statuses() == [0], job.output
    assert steps() == [4, 8, 10, 12], job.output


@pytest.mark.parametrize("tied", [("unsaved", "saved"), ("saved", "unsaved")])
def test_a_pod_that_has_saved_nothing_hides_no_step_of_the_next_one(tmp_path, tied):
    def run(number, step):
        return Run(JobConfig(origin=Origin(step)), number=number)

    runs = {tmp_path / name: run(1, 30) for name in tied} | {tmp_path / "first": run(0, 0)}
    found = last_steps_before(tmp_path, run(2, 35), runs)
    assert (found[tmp_path / "first"], found[tmp_path / "saved"]) == (30, 35)
