"""Plays a random row of experiments in one folder, with the real launcher and Trainer.

It uses only what release 0.8 has too, and judges only by exit statuses, exported models and warnings.
"""

import shutil
import sys
from functools import partial
from random import Random

import torch
import torch._dynamo  # optimizers import it, and each fork would again
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.launch.job import LaunchedJob, Options
from tests.ftruntime.forked_jobs import Forked


def fine_tune(export, until, rate, seed):
    sys.argv[1:] = map(str, (until, rate, seed))
    torch.manual_seed(seed)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    try:
        job = Trainer(model, torch.optim.SGD(model.parameters(), rate), DataLoader(torch.ones(64, 1), 2))
        for step in job.steps(until):
            for x in step:
                step.backward(model(x * torch.rand_like(x)).square().mean())
    except ConfigError:
        sys.excepthook(*sys.exc_info())
    export.write_text(str(model.weight.item()))


def play_experiments(number, launches, root, monkeypatch, capfd):
    draw, export, story = Random(number).choice, root / "model", []

    def launch(folder, base, *arguments):
        export.unlink(missing_ok=True)
        command, volume = (__file__, *map(str, arguments)), str(root / "volume")
        options = Options(command, 1, folder=root / folder, begin_with=base, checkpoints=volume, tries=1)
        succeeded = LaunchedJob(options, partial(Forked, partial(fine_tune, export, *arguments))).run()
        said = capfd.readouterr().err
        assert succeeded == export.exists(), said
        return succeeded and export.read_text(), said

    base = None
    if number % 2:
        launch("base", None, 2, 0.01, 1)
        (base,) = root.glob("volume/*/step-2-*")
    owners, experiment = {}, (0.1, 1)
    for turn in range(launches):
        folder = draw(["kept", "emptied", "in a new pod"]) if turn else "in a new pod"
        if folder != "kept":
            shutil.rmtree(root / "run", ignore_errors=True)
        if folder == "in a new pod":
            monkeypatch.setattr("socket.gethostname", lambda turn=turn: f"pod-{turn}")
        rate, seed = experiment
        experiment = draw(
            [((turn + 2) / 10, seed), ((turn + 2) / 10, seed), (rate, turn + 2), *owners.values()]
        )
        story.append(f"rate and seed {experiment}, folder {folder}{', --begin-with' * bool(base)}")
        is_new = all(str(experiment) not in line for line in story[:-1])
        must_train = is_new and folder != "kept"
        model, said = launch("run", base, 4, *experiment)
        told = "\n".join([*story, said])
        if not model:
            assert not must_train and "--folder" in said, f"an experiment is refused\n{told}"
        else:
            owner = owners.setdefault(model, experiment)
            assert owner == experiment, f"it exports the model of {owner}\n{told}"
            assert "no step is trained" not in said, f"its own model gets a warning\n{told}"
