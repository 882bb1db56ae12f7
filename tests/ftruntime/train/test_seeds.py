"""The script's seed decides a new job's draws, and no later start changes them."""

import contextlib
import itertools
import os
import random
import shutil
import signal
import sys
import time
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

from fthsdp import Mixture, RandomBatches, Trainer, job_size
from ftruntime.checkpoints.runs import FORMAT, read_run
from ftruntime.protocol._job_seeds import JobSeeds
from tests.ftruntime.forked_jobs import run_job

ALL = {"order", "augmentation", "noise", "hook"}


class Images:
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return index, torch.rand(1)


class Shuffler:
    def __len__(self):
        return 64

    def __iter__(self):
        return iter(torch.randperm(64).tolist())


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (Images()[index] for index in Shuffler())


def loader(**options):
    return lambda: DataLoader(Images(), 4, **options)


DATA = {
    "shuffled": (loader(shuffle=True), ALL),
    "weighted": (loader(sampler=WeightedRandomSampler([1.0] * 64, 64)), ALL),
    "custom": (loader(sampler=Shuffler()), ALL),
    "mixture": (lambda: DataLoader(Mixture([Images(), Images()], [1, 1]), 4, shuffle=True), ALL),
    "drawn": (lambda: RandomBatches(lambda: (torch.randint(64, (4,)), torch.rand(4, 1)), 4), ALL),
    "in order": (loader(), ALL - {"order"}),
    "distributed": (loader(sampler=DistributedSampler(Images(), 1, 0)), ALL - {"order"}),
    "generator": (loader(shuffle=True, generator=torch.Generator().manual_seed(0)), {"noise", "hook"}),
    "stream": (lambda: DataLoader(Stream(), 4), ALL),
}


def fine_tune(seed, data="shuffled", until=2, in_step=lambda step: None, **options):
    """Return the last step's draws of a job whose initial weights do not depend on ``seed``."""
    torch.seed() if seed is None else torch.manual_seed(seed)
    model, drawn = torch.nn.Linear(1, 1, bias=False), {}
    torch.nn.init.ones_(model.weight)
    options["after_update"] = lambda update: drawn.update(hook=torch.rand(1))
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), DATA[data][0](), **options)
    for step in job.steps(until):
        for index, x in step:
            drawn.update(order=index, augmentation=x, noise=torch.rand_like(x))
            step.backward(model(x * drawn["noise"] + index[:, None] / 64).square().mean())
        in_step(step)
    return {name: value.tolist() for name, value in drawn.items()} | {"weight": model.weight.item()}


def differing(one, other):
    return {name for name in ALL if one[name] != other[name]}


@pytest.mark.parametrize("data", DATA)
def test_the_seed_reaches_all_draws_that_have_no_seed_of_their_own(data):
    first = fine_tune(1, data)
    assert differing(first, fine_tune(2, data)) == DATA[data][1]
    assert fine_tune(1, data) == first


@pytest.mark.parametrize("data", ["shuffled", "stream"])
def test_large_and_negative_seeds_count_and_unseeded_runs_differ(data):
    runs = [fine_tune(seed, data) for seed in (0, -1, 2**63 + 1, 2**63 + 2, None, None)]
    assert all(differing(*pair) == ALL for pair in itertools.combinations(runs, 2))
    assert fine_tune(2**63 + 1, data) == runs[2]


def test_the_seed_0_counts_in_a_branch_of_a_job_that_has_ignored_its_seed(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:  # as release 0.8 did
        patch.setattr("ftruntime.train.runs._seed_choice._proposed", lambda *given: JobSeeds())
        patch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path))
        fine_tune(1)
    unbroken = fine_tune(0, until=4)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("*/step-2-*"))))
    assert fine_tune(1, until=4) == unbroken != fine_tune(0, until=4)


class Packer(Shuffler):
    """Packs shuffled samples into batches of 100 tokens. A sample's index is its length."""

    def __iter__(self):
        batch = []
        for index in super().__iter__():
            if sum(batch) + index > 100:
                yield batch
                batch = []
            batch.append(index)
        yield batch


def packed_epoch(seed):
    """Return the steps that job_size counts, and the batches of one epoch."""
    torch.manual_seed(seed)
    model, data, batches = torch.nn.Linear(1, 1), DataLoader(Images(), batch_sampler=Packer()), {}
    counted = job_size(data).steps_per_epoch
    for step in Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, epochs=1).steps():
        for index, x in step:
            batches[step.number] = index.tolist()
            step.backward(model(x).square().mean())
    return counted, batches


def test_each_seed_packs_its_own_batches_and_as_many_as_job_size_has_counted(monkeypatch, capfd):
    epochs = [packed_epoch(seed) for seed in (1, 2, 3)]
    assert all(counted == len(batches) for counted, batches in epochs)
    assert len(set(map(str, epochs))) == 3 and "seed" not in capfd.readouterr().err
    monkeypatch.setattr("ftruntime.train.feeds._epoch_steps.MOST_SEEDS", 1)
    steps = next(len(batches) for counted, batches in map(packed_epoch, (1, 2, 3)) if counted != len(batches))
    assert f"the first epoch has {steps}: for an exact count" in capfd.readouterr().err


def leave(way, held, in_body=lambda: None):
    """Train in a loop that ends in this ``way``, and return the model. ``held`` may keep its iterator."""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    options = {"after_update": lambda update: 1 / (way != "error in a hook")}
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), DATA["shuffled"][0](), **options)
    steps = job.steps(2 if way == "until" else 9)
    if way in ("progress bar", "next"):
        held.append(steps)
    if way == "next":
        steps = iter(steps.__next__, None)
    with contextlib.suppress(ZeroDivisionError):
        for step in itertools.islice(steps, 3) if way == "islice" else steps:
            for _, x in step:
                step.backward(model(x).square().mean())
            in_body()
            if way == "break in the warm-up" or (step.number == 1 and way not in ("until", "islice")):
                if way == "error":
                    raise ZeroDivisionError
                break
    return model.weight.item()


def seed_script(seed):
    for set_seed in (torch.manual_seed, np.random.seed, random.seed):
        set_seed(seed)


def next_draws():
    return torch.rand(1).item(), np.random.rand(), random.random()


@pytest.mark.parametrize(
    "way", ["until", "break", "break in the warm-up", "error", "error in a hook", "progress bar", "islice"]
)
def test_every_way_out_of_a_loop_gives_the_script_its_generators_back(way):
    seed_script(1)
    torch.nn.Linear(1, 1, bias=False)
    expected, held = next_draws(), []
    seed_script(1)
    leave(way, held)
    assert (torch.initial_seed(), next_draws()) == (1, expected)
    torch.seed()
    newer = torch.get_rng_state()
    held.clear()
    assert torch.equal(torch.get_rng_state(), newer)


@pytest.mark.parametrize("way", ["break", "error in a hook", "progress bar"])
def test_a_seed_that_the_body_sets_does_not_outlast_the_loop(way):
    torch.manual_seed(1)
    leave(way, [], lambda: torch.manual_seed(0))
    assert torch.initial_seed() == 1


@pytest.mark.parametrize("way", ["break", "next"])
def test_the_seed_reaches_the_trainer_after_a_loop_that_has_ended_early(way):
    def second_fold(seed, way):
        torch.manual_seed(seed)
        leave(way, held := [])
        return leave("until", held)

    assert second_fold(1, "until") == second_fold(1, way) != second_fold(2, way)


@pytest.mark.parametrize("again", [None, 2**63], ids=["the first seed", "a new one"])
def test_the_seed_reaches_the_trainer_after_a_break_out_of_a_kept_enumeration(again):
    def second_fold(seed):
        torch.manual_seed(seed)
        model = torch.nn.Linear(1, 1)
        job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), DATA["shuffled"][0]())
        numbered = enumerate(job.steps(9))
        for number, step in numbered:
            for _, x in step:
                step.backward(model(x).square().mean())
            if number == 2:
                break
        if again:
            torch.manual_seed(again + seed)
        return leave("until", [])

    assert second_fold(1) == second_fold(1) != second_fold(2)


def launch(folder, train, ranks=1, replicas=1, **options):
    def main():
        sys.argv[1:] = []
        result = train()
        if os.environ["FTHSDP_REPLICA"] == os.environ["RANK"] == "0":
            torch.save(result, folder / "result")

    run_job(main, ranks, folder, replicas=replicas, **options)
    return torch.load(folder / "result")


@pytest.mark.slow
def test_a_seed_from_the_clock_holds_through_a_kill_a_new_run_and_a_new_pod(tmp_path):
    def kill(step):
        if step.number == 1 and os.environ["FTHSDP_LIFE"] == "0":  # before the first save
            os.kill(os.getpid(), signal.SIGKILL)

    def start(seed, until, **options):
        def train():
            return fine_tune(10**9 + seed + int(os.environ["FTHSDP_LIFE"]), "custom", until, **options)

        return launch(tmp_path / "run", train, checkpoints=str(tmp_path / "volume"))

    start(0, 2, in_step=kill, epochs=3)
    start(10, 4, epochs=4)
    shutil.rmtree(tmp_path / "run")
    assert start(20, 6, epochs=4) == fine_tune(10**9, "custom", 6, epochs=3)
    assert {read_run(file.parent).format for file in tmp_path.glob("volume/*/settings-*")} == {FORMAT}


@pytest.mark.slow
def test_with_seed_plus_rank_the_job_takes_that_of_replica_0_even_if_it_is_late(tmp_path):
    def plus_rank():
        replica = int(os.environ["FTHSDP_REPLICA"])
        while not replica and not any(tmp_path.glob("own/checkpoints/starts/seeds-*/*/1-0")):
            time.sleep(0.1)
        return fine_tune(7 + 2 * replica + int(os.environ["RANK"]), config={"min_replicas": 2})

    expected = launch(tmp_path / "equal", lambda: fine_tune(7, config={"min_replicas": 2}), 2, 2)
    assert launch(tmp_path / "own", plus_rank, 2, 2) == expected


@pytest.mark.slow
@pytest.mark.parametrize("base", [0, 2**63])
def test_each_phase_of_a_loop_over_seeds_has_its_own(base, tmp_path):
    assert launch(tmp_path, lambda: [fine_tune(base + seed) for seed in (1, 2)])[1] == fine_tune(base + 2)


def without_a_folder(seed, **options):
    del os.environ["FTHSDP_CHECKPOINTS"]
    return fine_tune(seed, **options)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [7, 2**40 - 1])
def test_replicas_without_a_folder_take_the_scripts_seed(tmp_path, seed):
    config = {"min_replicas": 2}
    expected = launch(tmp_path / "with", partial(fine_tune, seed, config=config), replicas=2)
    assert (
        launch(tmp_path / "without", partial(without_a_folder, seed, config=config), replicas=2) == expected
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", [None, 2**63])
def test_replicas_without_a_folder_refuse_a_seed_on_which_they_cannot_agree(tmp_path, seed):
    with pytest.raises(SystemExit, match=r"set FTHSDP_CHECKPOINTS, or call torch\.manual_seed"):
        launch(tmp_path, partial(without_a_folder, seed), replicas=2)


@pytest.mark.slow
def test_a_branch_with_another_seed_keeps_only_the_order_and_says_so(tmp_path):
    launch(tmp_path / "base", lambda: fine_tune(1))
    base = tmp_path / "base/checkpoints"
    same = launch(tmp_path / "same", lambda: fine_tune(1, until=4), begin_with=base)
    other = launch(tmp_path / "other", lambda: fine_tune(2, until=4), begin_with=base)
    assert same == fine_tune(1, until=4)
    assert differing(same, other) == ALL - {"order"}
    assert "generator=" in (tmp_path / "other/output").read_text()


class Noisy(Images):
    def __init__(self, seed):
        self.generator = np.random.default_rng(seed)

    def __getitem__(self, index):
        return index, torch.tensor([self.generator.random()])


def with_own_generator(seed, **options):
    DATA["own"] = (lambda: DataLoader(Noisy(seed()), 4), ALL)
    return fine_tune(7, "own", config={"min_replicas": 2, **options})


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_datasets_generator_that_is_seeded_by_the_rank_is_refused_with_replicas(tmp_path, ranks):
    with pytest.raises(SystemExit, match="a generator of Noisy draws the same numbers in every replica"):
        launch(tmp_path, partial(with_own_generator, lambda: int(os.environ["RANK"])), ranks, replicas=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "options"),
    [(lambda: None, {}), (lambda: int(os.environ["FTHSDP_REPLICA"]), {}), (lambda: 0, {"same_data": False})],
    ids=["unseeded", "by replica", "accepted"],
)
def test_a_datasets_generator_may_differ_between_replicas(tmp_path, seed, options):
    assert launch(tmp_path, partial(with_own_generator, seed, **options), replicas=2)["weight"] != 1
