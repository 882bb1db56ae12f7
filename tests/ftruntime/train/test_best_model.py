"""The best model survives a slow evaluation, during which another replica begins the next one."""

import os
import time
from pathlib import Path

import pytest
import torch

from tests.ftruntime.forked_jobs import run_job

from .running import ROOT

pytestmark = pytest.mark.slow


def wait_for(pattern):
    while not any(Path().glob(pattern)):
        time.sleep(0.02)


def overlapping(step, first, second, saved):
    """Return the loss of ``step``. ``first`` is the best, and is ``saved`` while ``second`` is evaluated."""
    Path(f"began-{step}").touch()
    if step in (first, second):
        wait_for(f"began-{second}" if step == first else saved)
    return {0: 2.0, first: 1.0, second: 1.5}.get(step, 3.0)


def test_the_guides_script_keeps_the_best_model_and_ignores_an_earlier_experiments(tmp_path):
    text = (ROOT / "docs/convert.md").read_text().split("```python\n")[1].split("```")[0]

    def main():
        os.chdir(tmp_path)
        script, mse_loss, save = {}, torch.nn.functional.mse_loss, torch.save

        def loss_of(*tensors):
            if torch.is_grad_enabled():
                return mse_loss(*tensors)
            return torch.tensor(overlapping(script["job"].step, 50, 100, "saved-50"))

        def save_step(weights, path, *more, **options):
            save(script["job"].step if path == "best.pt" else weights, path, *more, **options)
            if path == "best.pt":
                Path(f"saved-{script['job'].step}").touch()

        torch.nn.functional.mse_loss, torch.save = loss_of, save_step
        exec(text, script)

    (tmp_path / "best-0123abcd.txt").write_text("0.1")
    run_job(main, 1, tmp_path / "run", replicas=2)
    assert torch.load(tmp_path / "best.pt") == 50


def test_hugging_faces_rotation_spares_the_best_checkpoint(tmp_path):
    from tests.fthsdp.adapters.test_huggingface import TolerantTrainer, trainer_of

    class Overlapping(TolerantTrainer):
        def evaluate(self, *unused, **more):
            return {"eval_loss": overlapping(self.state.global_step, 2, 4, "out/evaluations/*/2.json")}

    def main():
        os.chdir(tmp_path)
        settings = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "max_steps": 6}
        trainer_of(Overlapping, "out", save_total_limit=1, load_best_model_at_end=True, **settings).train()

    run_job(main, 1, tmp_path / "run", replicas=2)
    assert [folder.name for folder in tmp_path.glob("out/checkpoint-*")] == ["checkpoint-2"]
