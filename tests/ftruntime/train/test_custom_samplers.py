"""A job counts the epochs of a script's own sampler once, and states the size of its batches."""

import os
import signal
import sys
import time
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer, job_size
from ftruntime.train.feeds import _progress
from tests.ftruntime.forked_jobs import run_job

passes = []


class Growing:
    """Has more samples in each epoch, which its length does not tell."""

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 8

    def __iter__(self):
        passes.append(self.epoch)
        return iter(range(8 + int(sys.argv[1]) * self.epoch))


def trained_rows(loader, until=None, **options):
    torch.manual_seed(0)
    model, rows = torch.nn.Linear(1, 1), []
    job_size(loader)
    for step in Trainer(model, torch.optim.SGD(model.parameters()), loader, **options).steps(until):
        for x in step:
            step.backward(model(x[:, None].float()).mean())
            rows += [] if step.warm_up else x.tolist()
        if step.number == 1 and os.environ.get("FTHSDP_LIFE") == "0":  # before the first save
            os.kill(os.getpid(), signal.SIGKILL)
    return rows


@pytest.mark.slow
@pytest.mark.parametrize("last_epochs", [5, 6])
def test_a_restart_counts_no_future_epoch_and_ends_with_the_last_sample(last_epochs, tmp_path):
    def start(epochs, until, growth=1):
        """Return the trained rows and the sampler's passes of a launch."""

        def main():
            _progress.EVERY_S = 0
            sys.argv[1:] = [str(growth)]
            rows = trained_rows(DataLoader(range(99), 2, sampler=Growing()), until, epochs=epochs)
            torch.save((rows, passes), tmp_path / "result")

        run_job(main, 1, tmp_path / "run", replicas=1)
        return torch.load(tmp_path / "result")

    first, listed = start(5, until=2)
    assert listed == [0, 0, 0, 0, 1], "a new job also tries whether an epoch can be repeated"
    assert "Growing: epoch 4 of 5" in (tmp_path / "run/output").read_text()
    second, listed = start(5, until=3)
    assert listed == [0, 0, 0]
    with pytest.raises(SystemExit, match="cannot change stream_ends"):  # although the first epoch is the same
        start(5, until=None, growth=2)
    rest, _ = start(last_epochs, until=None)
    assert first + second + rest == [row for epoch in range(last_epochs) for row in range(8 + epoch)]


@pytest.mark.slow
def test_more_epochs_are_counted_from_the_present_one(tmp_path):
    def main(epochs):
        sys.argv[1:] = ["0"]
        rows = trained_rows(DataLoader(range(8), 4, sampler=Growing()), epochs=epochs)
        torch.save((rows, passes), tmp_path / "result")

    for epochs in (30, 32):
        run_job(partial(main, epochs), 1, tmp_path / "run", replicas=1)
    rows, listed = torch.load(tmp_path / "result")
    assert rows == 2 * list(range(8)) and set(listed) == {0, 29, 30, 31}


class Counting:
    """Carries state, and notes each of its listings in ``file``."""

    def __init__(self, file):
        self.file, self.passes = file, 0

    def __len__(self):
        return 4

    def __iter__(self):
        self.passes += 1
        with self.file.open("a") as file:
            print(self.passes, file=file)
        return iter(range(4))


@pytest.mark.slow
def test_a_restart_that_rolls_back_lists_the_earlier_epochs_once(tmp_path):
    def main():
        life, model = os.environ["FTHSDP_LIFE"], torch.nn.Linear(1, 1)
        loader = DataLoader(range(4), 4, sampler=Counting(tmp_path / f"listed-{life}"))
        for step in Trainer(model, torch.optim.SGD(model.parameters()), loader, save_every=20).steps(36):
            if (step.number, life) == (21, "1"):
                (tmp_path / "repeats").touch()
            if (step.number, life) == (35, "0"):
                while not any(tmp_path.glob("run/checkpoints/*/step-20-*/recorded.json")):
                    time.sleep(0.05)
                os.kill(os.getpid(), signal.SIGKILL)
            for x in step:
                step.backward(model(x[:, None].float()).mean())

    assert run_job(main, 1, tmp_path / "run", replicas=1) == 1
    assert (tmp_path / "repeats").exists()
    assert (tmp_path / "listed-1").read_text().split().count("10") == 1


class Configured(Growing):
    """Has ``later`` samples after its first epoch, as a file says that the job does not know."""

    def __init__(self, later):
        self.later = later

    def __iter__(self):
        return iter(range(self.later if self.epoch else 8))


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "later"), [(1, 4), (2, 20)])
def test_epochs_that_differ_from_their_count_correct_the_end(replicas, later, tmp_path):
    def start(later, until):
        def count(update):
            if update.is_main:
                with (tmp_path / "samples").open("a") as file:
                    print(update.samples, file=file)

        def main():
            torch.manual_seed(0)
            model, loader = torch.nn.Linear(1, 1), DataLoader(range(99), 2, sampler=Configured(later))
            job = Trainer(model, torch.optim.SGD(model.parameters()), loader, epochs=4, after_update=count)
            for step in job.steps(until):
                for x in step:
                    step.backward(model(x[:, None].float()).mean())

        run_job(main, 1, tmp_path / "run", replicas=replicas)

    start(11, until=2)
    start(later, until=None)
    assert sum(map(int, (tmp_path / "samples").read_text().split())) == 8 + 3 * later


def test_a_job_without_the_launcher_counts_quick_epochs_again(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path))
    monkeypatch.setattr("ftruntime.train.feeds.indexed._QUICK_COUNT_S", 600)
    first = trained_rows(DataLoader(range(99), 2, sampler=Configured(11)), 2, epochs=3)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("*/step-2-*"))))
    rest = trained_rows(DataLoader(range(99), 2, sampler=Configured(20)), epochs=3)
    assert first + rest == [*range(8), *range(20), *range(20)]


@pytest.mark.parametrize(("sizes", "mean", "varies"), [([4, 4, 1], 4, False), ([2, 6, 7], 5, True)])
def test_the_global_batch_of_a_batch_sampler_is_stated_in_samples(sizes, mean, varies, capfd):
    trained_rows(DataLoader(range(9), batch_sampler=[range(size) for size in sizes]), 1, accumulation=2)
    said = capfd.readouterr().err
    assert f"global batch is {2 * mean} = batch size {mean} x" in said and ("on average" in said) == varies


def test_a_wrapper_of_a_loader_is_told_to_give_that_loader():
    class PrefetchLoader:
        def __init__(self, loader):
            self.loader = loader

        def __iter__(self):
            return iter(self.loader)

    with pytest.raises(ConfigError, match=r"PrefetchLoader .* the DataLoader in its \.loader"):
        trained_rows(PrefetchLoader(DataLoader(range(9))))
