"""For each ordinary job, two seeds give two models, and one seed gives one model with a kill and without."""

import shutil

import pytest

from tests.processes import Processes

from .jobs import ARGUMENTS, HERE, NAMES, OFFLINE, RANKS, STEPS, distance, rows_by_step

pytestmark = pytest.mark.real_time
FEW_STEPS = 4
# Where it can, a job seeds after it has made its model, so that all seeds have the same initial weights.
EDITS = {
    "pretraining": {
        "    optimizer = ": "    torch.manual_seed({seed})\n    optimizer = ",
        "4096), parts.BATCH": "4096), parts.BATCH, shuffle=True",
    },
    "multimodal": {
        "    optimizer = ": "    torch.manual_seed({seed})\n    optimizer = ",
        "model(images, ": "model(images + torch.randn_like(images), ",
    },
    "finetuning": {
        "main(fault_tolerant(Trainer))": "main(lambda args, **more: setattr(args, 'seed', {seed}) "
        "or fault_tolerant(Trainer)(args=args, **more))"
    },
    "experts": {
        "parts.train(": "recipe = parts.recipe()\n    recipe.debug.seed = {seed}\n    parts.train(",
        "(parts.recipe())": "(recipe)",
    },
}


def train(name, folder, seed, kills=False):
    script = shutil.copytree(HERE / name, folder / name) / "converted.py"
    for old, new in EDITS[name].items():
        assert script.read_text().count(old) == 1
        script.write_text(script.read_text().replace(old, new.format(seed=seed)))
    steps = ARGUMENTS[name].replace(str(STEPS), str(FEW_STEPS))
    shims = {"FTHSDP_PRELOAD": "benchmarks"} if name == "experts" else {}
    (hold := folder / "hold-2").touch()
    (folder / "rows").touch()
    with Processes(folder, WITNESS=str(folder), **OFFLINE, **shims) as job:
        job.patience_s = 900.0
        job.fthsdp("launch", "--replicas", 1, "--ranks", RANKS, "--", script, steps)
        job.runs_until(lambda: 1 in rows_by_step(folder))
        if kills:
            (folder / "kill").touch()
        hold.unlink()
        assert job.statuses() == [0] and not (folder / "kill").exists(), job.diagnosis()
    return folder


@pytest.mark.parametrize("name", NAMES)
def test_the_seed_decides_the_model_and_a_kill_does_not(name, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{distance.__module__}.STEPS", FEW_STEPS)
    first = train(name, tmp_path / "first", 1)
    assert distance(name, first, train(name, tmp_path / "other", 2)) > 0
    assert distance(name, first, train(name, tmp_path / "killed", 1, kills=True)) == 0
