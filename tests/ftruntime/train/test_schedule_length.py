"""``job_size`` counts a job's steps exactly, and a schedule that ends before the job is refused."""

import random

import pytest
import torch
from torch.optim import lr_scheduler as schedules
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

from fthsdp import ConfigError, Repeated, Trainer, job_size

ROWS = range(26)


class Grouped:
    """Has no rank. Its epochs differ in length."""

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return iter(ROWS[3 * self.epoch :])


class Ranked(DistributedSampler):
    pass


class Packer(Grouped):
    def __iter__(self):
        rows = list(ROWS)
        while rows:
            yield [rows.pop() for _ in range(min(random.randint(2, 6), len(rows)))]


SAMPLERS = {
    "torch's": lambda: {"shuffle": True},
    "weighted": lambda: {"sampler": WeightedRandomSampler([1.0] * 26, 19)},
    "own": lambda: {"sampler": Grouped()},
    "ranked": lambda: {"sampler": Ranked(ROWS, 1, 0)},
    "list": lambda: {"sampler": list(ROWS)[::-1]},
}


def train(data=None, until=None, schedule=None, **options):
    """Return the batches of a job."""
    model, batches = torch.nn.Linear(1, 1), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    job = Trainer(
        model, optimizer, data or DataLoader(ROWS), scheduler=schedule and schedule(optimizer), **options
    )
    for step in job.steps(until):
        for rows in step:
            step.backward(model(torch.ones(1)).square().sum())
            batches += [rows.tolist()] if step.batch_samples and not step.warm_up else []
        if step.number == 19 and until:
            job.stop()
    return job.step, batches


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("name", SAMPLERS)
def test_job_size_counts_the_steps_of_every_sampler(name, drop_last):
    loader = DataLoader(ROWS, 4, drop_last=drop_last, **SAMPLERS[name]())
    assert job_size(loader, 2, epochs=3).steps == train(loader, accumulation=2, epochs=3)[0]


@pytest.mark.parametrize(("seed", "seeds"), [(1, 1000), (2**63, 1000), (3, 1)])
def test_job_size_counts_random_batches_and_their_repeats(seed, seeds, monkeypatch):
    monkeypatch.setattr("ftruntime.train.feeds._epoch_steps.MOST_SEEDS", seeds)
    torch.manual_seed(seed)
    data = Repeated(DataLoader(ROWS, batch_sampler=Packer()), 2)
    assert job_size(data, epochs=3).steps == train(data, epochs=3)[0]


def test_job_size_lists_only_a_few_epochs_of_a_long_sampler(monkeypatch):
    listed = []
    monkeypatch.setattr("ftruntime.train.feeds.custom_sampler.MOST_LISTED_SAMPLES", 10)
    monkeypatch.setattr(Ranked, "__iter__", lambda self: listed.append(self.epoch) or iter(ROWS))
    assert job_size(DataLoader(ROWS, 4, **SAMPLERS["ranked"]()), epochs=50).steps == 350 and max(listed) == 2


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("name", ["own", "list"])
def test_a_sampler_without_a_rank_keeps_the_batches_of_its_plain_loop(name, drop_last):
    loader, plain = DataLoader(ROWS, 4, drop_last=drop_last, **SAMPLERS[name]()), []
    trained = train(loader, accumulation=2, epochs=3)[1]
    for epoch in range(3):
        getattr(loader.sampler, "set_epoch", int)(epoch)
        plain += [rows.tolist() for rows in loader]
    assert trained == plain


def warmed_up(optimizer, steps):
    parts = schedules.LinearLR(optimizer, total_iters=2), schedules.CosineAnnealingLR(optimizer, steps - 2)
    return schedules.SequentialLR(optimizer, parts, [2])


SCHEDULES = {
    "one cycle": lambda n: {"schedule": lambda optimizer: schedules.OneCycleLR(optimizer, 0.1, n)},
    "cosine": lambda n: {"schedule": lambda optimizer: schedules.CosineAnnealingLR(optimizer, n)},
    "warm-up": lambda n: {"schedule": lambda optimizer: warmed_up(optimizer, n)},
    "polynomial": lambda n: {"schedule": lambda optimizer: schedules.PolynomialLR(optimizer, n)},
    "lambda": lambda n: {"schedule": lambda one: schedules.LambdaLR(one, lambda at: max(0, 1 - at / n))},
    "function": lambda n: {"lr": lambda at: 0.1 * (1 - at / n)},
    "table": lambda n: {"lr": ([0.1] * n).__getitem__},
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_short_schedule_is_refused_and_one_of_the_jobs_length_is_not(name):
    loader = DataLoader(ROWS, 4, **SAMPLERS["ranked"]())
    with pytest.raises(ConfigError, match=r"the job has 14 steps.*job_size\(loader"):
        train(loader, epochs=2, **SCHEDULES[name](12))
    assert train(loader, epochs=2, **SCHEDULES[name](job_size(loader, epochs=2).steps))[0] == 14


@pytest.mark.parametrize("name", ["one cycle", "polynomial", "lambda", "table"])
def test_a_schedule_for_one_of_five_epochs_is_refused(name):
    with pytest.raises(ConfigError, match="the job has 130 steps"):
        train(epochs=5, **SCHEDULES[name](26))


@pytest.mark.parametrize(
    ("options", "until"),
    [
        (SCHEDULES["cosine"](4), 12),  # it is meant to cycle
        (SCHEDULES["cosine"](11), 12),  # its last step has the lowest rate
        (SCHEDULES["lambda"](11), 12),
        (SCHEDULES["one cycle"](30), 10**9),  # the job stops itself
        (SCHEDULES["lambda"](30), 10**9),
        ({"lr": lambda step: 0.0}, 12),
        ({"schedule": lambda optimizer: schedules.LinearLR(optimizer, total_iters=8)}, 12),  # a warm-up
    ],
)
def test_schedules_that_only_resemble_a_short_one_are_spared(options, until):
    assert train(until=until, **options)[0] >= min(until, 20)
