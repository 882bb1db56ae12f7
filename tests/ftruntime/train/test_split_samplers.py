"""A script's own sampler that splits the data by rank is trained as under torchrun, or refused."""

import json
import os
import pickle
import signal
import subprocess
import sys
from collections import Counter
from functools import partial
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler

from fthsdp import Trainer, job_size, replica_mesh
from ftruntime.train.feeds import _sampler_shares
from ftruntime.train.feeds.samplers import _shares_of, order_of, seed_advice
from ftruntime.train.model.replica_collectives import Held
from tests.ftruntime.forked_jobs import Kills, run_job

ROWS = range(33)


class ByLength(DistributedSampler):
    def __iter__(self):
        return iter(sorted(super().__iter__(), key=lambda row: row % 5))


class Strided:
    """Shuffles with torch's global generator, which the ranks have seeded alike."""

    def __init__(self, rows, world_size, rank):
        self.rows, self._world_size, self._rank = rows, world_size, rank

    def __len__(self):
        return len(self.rows[self._rank :: self._world_size])

    def __iter__(self):
        return iter(torch.randperm(len(self.rows)).tolist()[self._rank :: self._world_size])


class ByProperty:
    """A batch sampler with a generator that runs on from epoch to epoch."""

    rank = property(lambda self: int(os.environ["RANK"]))
    world_size = property(lambda self: int(os.environ["WORLD_SIZE"]))

    def __init__(self, rows, *unused):
        self.rows, self.generator = rows, torch.Generator().manual_seed(3)

    def __len__(self):
        return 9

    def __iter__(self):
        share = torch.randperm(len(self.rows), generator=self.generator)[self.rank :: self.world_size]
        return (batch.tolist() for batch in share.split(2))


class Around:
    """A batch sampler around torch's own DistributedSampler."""

    def __init__(self, *arguments):
        self.sampler = DistributedSampler(*arguments)

    def __len__(self):
        return 9

    def __iter__(self):
        return (batch.tolist() for batch in torch.tensor(list(self.sampler)).split(2))


class Precomputed(DistributedSampler):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.share = list(super().__iter__())

    def __iter__(self):
        return iter(self.share)


class OwnSeed(DistributedSampler):
    def __iter__(self):
        return iter(torch.randperm(len(ROWS), generator=torch.Generator().manual_seed(self.rank)).tolist())


class SeededLater(DistributedSampler):
    """From its second epoch on, its share depends on a copy of the rank."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.offset = self.rank

    def __iter__(self):
        return iter(ROWS[self.offset if self.epoch else self.rank :: self.num_replicas])


class IgnoresRank(DistributedSampler):
    def __iter__(self):
        return iter(ROWS[::-1])


class AlwaysFirst(ByLength):
    def __init__(self, rows, ranks, rank):
        super().__init__(rows, ranks, 0)


def loader_of(kind, rank, rows=ROWS):
    sampler = kind(rows, 2, rank)
    if kind in (ByProperty, Around):
        return DataLoader(rows, batch_sampler=sampler)
    return DataLoader(rows, 2, sampler=sampler)


@pytest.fixture
def at_each_rank(monkeypatch):
    """Return the two ranks' results of a function of the rank."""

    def at(function, rank):
        monkeypatch.setenv("RANK", str(rank))
        return function(rank)

    monkeypatch.setenv("WORLD_SIZE", "2")
    return lambda function: [at(function, rank) for rank in range(2)]


@pytest.fixture
def epochs_of(at_each_rank, monkeypatch):
    """Return what each of two ranks takes for the job's first three epochs."""

    def epochs(kind, rows=ROWS):
        found = at_each_rank(lambda rank: _shares_of(loader_of(kind, rank, rows)))
        held = dict.fromkeys(None if shares is None else shares.listed for shares in found)
        monkeypatch.setattr(_sampler_shares, "distinct", lambda own: [Held(one, 0, 1) for one in held])

        def listed(rank):
            order = order_of(loader_of(kind, rank, rows), shares=_sampler_shares.confirmed(found[rank]))
            order = pickle.loads(pickle.dumps(order))  # as for a spawned worker
            located = [order.locate(number) for number in range(order.total(3))]
            return [[item for at, item in located if at == epoch] for epoch in range(3)]

        return at_each_rank(listed)

    return epochs


@pytest.mark.parametrize(
    ("kind", "rows"), [(ByLength, ROWS), (Strided, ROWS), (ByProperty, ROWS), (Around, range(32))]
)
def test_each_epoch_of_all_shares_has_each_row_once(epochs_of, kind, rows):
    first, second = epochs_of(kind, rows)
    assert first == second and first[0] != first[1] != first[2]
    for epoch in first:
        assert sorted(torch.cat([torch.tensor(item).reshape(-1) for item in epoch]).tolist()) == list(rows)


def test_the_microbatches_are_those_of_the_plain_loop(epochs_of):
    plain = zip(*(loader_of(ByLength, rank, range(32)) for rank in range(2)), strict=True)
    assert epochs_of(ByLength, range(32))[0][0] == torch.cat([torch.cat(pair) for pair in plain]).tolist()


@pytest.mark.parametrize("kind", [IgnoresRank, AlwaysFirst, Precomputed, OwnSeed, SeededLater])
def test_a_sampler_whose_shares_are_not_confirmed_is_taken_as_it_is(epochs_of, kind):
    assert [epochs[0] for epochs in epochs_of(kind)] == [list(kind(ROWS, 2, rank)) for rank in range(2)]


def test_the_shares_of_a_dry_runs_few_script_ranks_suffice(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    found = [_shares_of(DataLoader(ROWS, 2, sampler=ByLength(ROWS, 4, rank))) for rank in (0, 1)]
    monkeypatch.setattr(_sampler_shares, "distinct", lambda own: [Held(one.listed, 0, 2) for one in found])
    assert sorted(_sampler_shares.confirmed(found[0])) == list(ROWS)


FOLDED = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from fthsdp import Trainer, replica_mesh

class Own(DistributedSampler):
    def __iter__(self):
        return super().__iter__()

mesh = replica_mesh(dp=2, cp=2)  # ranks 0 and 1 have one share
rows, model = torch.ones(32, 1), torch.nn.Linear(1, 1).cuda()
loader = DataLoader(rows, 2, sampler=Own(rows, 2, dist.get_rank() // 2))
for step in Trainer(model, torch.optim.SGD(model.parameters()), loader, mesh=mesh).steps(1):
    for x in step:
        step.backward(model(x.cuda()).mean())
"""


@pytest.mark.slow
@pytest.mark.forks
def test_a_dry_run_says_that_its_only_script_ranks_share_stood_for_all_data(tmp_path):
    (tmp_path / "train.py").write_text(FOLDED)
    command = [sys.executable, "-m", "fthsdp", "run", "--mock-gpu", "h100:4", "--fold", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    said = done.stdout + done.stderr
    assert done.returncode == 0 and "the other ranks' shares of the sampler" in said, said


def test_a_single_rank_keeps_the_share_that_it_asks_for():
    assert _shares_of(loader_of(ByLength, 0)) is None


def train(kind, folder, kills=0, until=None):
    replica_mesh()
    torch.manual_seed(0)
    loader, model, faults = loader_of(kind, dist.get_rank()), torch.nn.Linear(1, 1), Kills(folder, kills)
    (folder / "steps").write_text(str(job_size(loader).steps_per_epoch))
    seen = {}

    def after_update(update):
        with (folder / f"rows-{os.getpid()}").open("a") as file:
            file.writelines(f"{list(rows)}\n" for rows in seen.pop(update.step - 1, ()))

    job = Trainer(model, torch.optim.SGD(model.parameters()), loader, epochs=3, after_update=after_update)
    for step in job.steps(until):
        for x in step:  # after a failure, a second attempt has the dead replica's microbatches
            step.backward(model(x[:, None].float()).mean())
            if not step.warm_up:
                seen.setdefault(step.number, set()).add(tuple(x.tolist()[: step.batch_samples]))
        faults.after_backward(step)


def batches_in(folder):
    return [json.loads(line) for file in folder.glob("rows-*") for line in file.read_text().splitlines()]


def trained(folder):
    return Counter(row for batch in batches_in(folder) for row in batch)


@pytest.mark.slow
def test_each_row_is_trained_once_in_each_epoch_through_a_kill_and_with_fewer_replicas(tmp_path):
    assert run_job(partial(train, ByLength, tmp_path, kills=1, until=6), 2, tmp_path / "run", replicas=3) == 1
    assert (tmp_path / "steps").read_text() == "3" and trained(tmp_path).total() < 3 * len(ROWS)
    run_job(partial(train, ByLength, tmp_path), 2, tmp_path / "run", replicas=1)
    plain = []
    for rank, epoch in product(range(2), range(3)):
        loader = loader_of(ByLength, rank)
        loader.sampler.set_epoch(epoch)
        plain += [set(batch.tolist()) for batch in loader]
    assert all(any(set(batch) <= one for one in plain) for batch in batches_in(tmp_path))
    # Each epoch's padding row stays, since its batch would otherwise have a single row.
    assert trained(tmp_path) == Counter(row for batch in plain for row in batch)


class DrawsSeed(DistributedSampler):
    def __init__(self, *arguments):
        seed = torch.tensor(os.getpid())
        dist.broadcast(seed, 0)
        super().__init__(*arguments, seed=seed.item())


def die_in_step_5(kind):
    replica_mesh()
    model = torch.nn.Linear(1, 1)
    job = Trainer(model, torch.optim.SGD(model.parameters()), loader_of(kind, dist.get_rank()), save_every=2)
    for step in job.steps(9):
        if step.number == 5:
            os.kill(os.getpid(), signal.SIGKILL)
        for x in step:
            step.backward(model(x[:, None].float()).mean())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("replicas", "error"), [(1, "is not the job's"), (3, "differs between the replicas")]
)
def test_a_seed_that_is_drawn_at_each_start_is_named_and_no_skip_is_advised(tmp_path, replicas, error):
    with pytest.raises(SystemExit):
        run_job(partial(die_in_step_5, DrawsSeed), 2, tmp_path, replicas=replicas)
    said = (tmp_path / "output").read_text()
    assert error in said and "sampler DrawsSeed gets a new seed at each start, give it a fixed seed" in said
    assert " skip " not in said


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"sampler": DistributedSampler(ROWS, 1, 0)}, "the sampler DistributedSampler gets"),
        ({"batch_sampler": Around(ROWS, 1, 0)}, "Around or its DistributedSampler"),
        (
            {"sampler": RandomSampler(ROWS, generator=torch.Generator())},
            "generator of the sampler RandomSampler",
        ),
        ({"shuffle": True}, ""),
    ],
)
def test_only_a_sampler_whose_seed_the_script_chooses_is_named(options, named):
    advice = seed_advice(DataLoader(ROWS, **options))
    assert named in advice and bool(advice) == bool(named)


@pytest.mark.slow
def test_a_job_whose_ranks_all_list_the_same_share_trains_only_that(tmp_path):
    run_job(partial(train, AlwaysFirst, tmp_path), 2, tmp_path / "run", replicas=1)
    assert trained(tmp_path).total() == 3 * len(AlwaysFirst(ROWS, 2, 0))


@pytest.mark.slow
def test_shares_that_cannot_be_rebuilt_are_refused_with_the_fix(tmp_path):
    with pytest.raises(SystemExit, match=r"Precomputed.*num_replicas=1, rank=0"):
        run_job(partial(train, Precomputed, tmp_path), 2, tmp_path / "run", replicas=1)


@pytest.mark.slow
def test_the_hugging_face_trainer_trains_all_shares_of_its_sampler(tmp_path):
    from transformers import Trainer as Stock
    from transformers import TrainingArguments

    from fthsdp.huggingface import fault_tolerant

    class Own(Stock):
        def _get_train_sampler(self, *unused):
            return ByLength(self.train_dataset)

        def compute_loss(self, model, inputs, *unused, **more):
            seen[self.state.global_step] = inputs["x"].tolist()
            return model(inputs["x"][:, None].float()).mean()

    def main():
        sizes = {"per_device_train_batch_size": 2, "num_train_epochs": 2}
        args = TrainingArguments(tmp_path, use_cpu=True, remove_unused_columns=False, report_to=[], **sizes)
        data = [{"x": row} for row in range(16)]
        fault_tolerant(Own)(torch.nn.Linear(1, 1), args, train_dataset=data).train()
        (tmp_path / f"rows-{os.getpid()}").write_text("\n".join(map(json.dumps, seen.values())))

    seen = {}
    run_job(main, 2, tmp_path / "run", replicas=1)
    assert trained(tmp_path) == dict.fromkeys(range(16), 2)
