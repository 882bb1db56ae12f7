"""A failure on streamed data costs the same few reads at any age of the job, and changes no batch."""

import errno
import multiprocessing
import pickle
import random
import socket
import sys
import time

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate
from torchdata.stateful_dataloader import StatefulDataLoader

from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.feeds import Sharded
from ftruntime.train.feeds.content import unpickled
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.test_iterated_feed import Counting, sharded

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital", "ignore:.*pin_memory")
READS = multiprocessing.Value("q")


def counted(row):
    with READS.get_lock():
        READS.value += 1
    return row


class Stateless(IterableDataset):
    def __iter__(self):
        return map(counted, range(10**6))


class Broken(Stateless):
    def state_dict(self):
        raise RuntimeError("no state")


@pytest.mark.parametrize("batch", ["elastic", "constant"])
def test_a_survivor_takes_over_the_streams_of_one_loader_without_reading_a_row_twice(batch):
    job = FedJob(lambda: DataLoader(Stateless(), 2), 3, config={"batch": batch}).run(20)
    READS.value = 0
    for _ in range(40):
        job.step([1])
    assert min(job.ledger) > 100 and len(set(job.values())) == len(job.values())
    assert READS.value <= 3 * (max(job.ledger) - 80) + 2


def test_a_reader_without_a_state_goes_on_from_where_it_is(tmp_path):
    job = FedJob(lambda: DataLoader(Stateless(), 2), samples=20, folder=tmp_path).run(12)
    for _ in range(30):
        job.step([0])
    READS.value = 0
    job.step([1])
    assert READS.value <= 32 * 20


@pytest.mark.parametrize(
    ("make", "is_named"),
    [
        (lambda: DataLoader(Stateless(), 2), True),
        (lambda: DataLoader(Broken(), 2), True),
        (lambda: StatefulDataLoader(Stateless(), 2), True),
        (lambda: DataLoader(Counting(lost=1), 2), True),
        (lambda: DataLoader(Counting(), 2), False),
    ],
)
def test_a_stream_that_cannot_seek_is_named_once_at_the_start(make, is_named, capfd):
    FedJob(make).restart(0)
    assert capfd.readouterr().err.count(f"{type(make().dataset).__name__} cannot seek") == is_named


class Prebuilt(IterableDataset):
    first = done = 0

    def __iter__(self):
        for row in range(self.first, 24):
            self.done = row + 1
            yield row

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.first = state["done"]


def test_no_state_stays_in_a_dataset_that_the_script_uses_again(tmp_path):
    dataset = Prebuilt()
    job = FedJob(lambda: Sharded(lambda *_: DataLoader(dataset, 2), 2, 3), 1, folder=tmp_path).run(4)
    job.restart(0)
    assert job.run(8).values() == 2 * list(range(24))


def failing_once(marker, error):
    def make(shard, shards):
        for row in range(shard, 999, shards):
            if row == 9 and not marker.exists():
                marker.touch()
                raise error
            yield torch.tensor([row])

    return lambda: Sharded(make, 1)


def test_a_stream_is_opened_again_after_an_error_of_the_storage(tmp_path):
    job = FedJob(failing_once(tmp_path / "failed", OSError(errno.EIO, "gone")), 1)
    assert job.run(5).values() == list(range(20))


def test_a_dead_background_reader_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr("ftruntime.train.feeds.background_reader.RETRY_S", 0)
    job = FedJob(failing_once(tmp_path / "failed", ValueError()))
    job.ledger = (80, 40)
    while job.feeds[0][0].follow_lagging(job.plan([0], readers={0: ()})) != {1: True}:
        time.sleep(0.01)
    assert job.step([0])[0].content == 81 and (tmp_path / "failed").exists()
    job.close()


@pytest.mark.parametrize("buffering", [0, 16])
def test_the_background_reader_shares_no_offset_and_no_connection_with_the_rank(tmp_path, buffering):
    (tmp_path / "rows").write_bytes(bytes(range(256)))
    client, server = socket.socketpair()
    with client, server, open(tmp_path / "rows", "rb", buffering) as file:

        def make(shard, shards):
            if multiprocessing.parent_process():
                client.recv(1)
            for row in range(shard, 256, shards):
                file.seek(row)
                yield torch.tensor(list(file.read(1)))

        job = FedJob(lambda: Sharded(make, 1))
        job.ledger = (80, 40)
        server.sendall(b"ab")
        file.seek(200)
        while job.feeds[0][0].follow_lagging(job.plan([0], readers={0: ()})) != {1: True}:
            time.sleep(0.01)
        assert job.step([0])[0].content == 81
        job.close()
        assert file.read(50) == bytes(range(200, 250)) and client.recv(2) == b"ab"


def test_only_a_distant_range_needs_a_seek():
    job = FedJob(sharded()).run(10)
    (feed,) = job.feeds[0]
    near = [feed.is_near([SampleRange(*at, 4)], job.ledger) for at in [(0, 40), (0, 8), (0, 400), (1, 40)]]
    assert near == [True, False, False, False]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_a_lagging_shard_is_sought_in_another_process_until_its_replica_is_back(workers):
    def make(shard, shards):
        noisy = lambda rows: torch.tensor(rows) + random.random()  # noqa: E731
        forked = {"num_workers": workers, "multiprocessing_context": "fork"} if workers else {}
        return DataLoader(Counting(shard, shards, reads=reads), 2, collate_fn=noisy, **forked)

    reads = []
    job = FedJob(lambda: Sharded(make, 2)).run(10)
    job.ledger = (80, 40)
    expected = [batch.content.tolist() for batch in job.step([1], commit=False)]
    (feed,) = job.feeds[0]
    reads.clear()
    while feed.follow_lagging(job.plan([0], readers={0: ()})) != {1: True}:
        time.sleep(0.01)
    assert [batch.content.tolist() for batch in job.step([0])] == expected and not reads
    assert feed.follow_lagging(job.plan()) == {}
    job.close()


def restarted(make, folder, steps):
    """Return the batches of a job that restarts after ``steps`` of 200 rows, and the rows read for that."""
    job = FedJob(make, 1, samples=200, folder=folder).run(steps)
    expected = [batch.content["id"].tolist() for batch in job.step(commit=False)]
    job.close()
    READS.value = 0
    job.restart(0)
    assert [batch.content["id"].tolist() for batch in job.step()] == expected
    reads = READS.value
    job.run(6).close()
    return job.values("id"), reads


def masked(rows):
    return default_collate(rows) | {"mask": torch.rand(4)}


PIPELINES = {
    "plain": lambda rows: rows.map(counted),
    "map, shuffle": lambda rows: rows.map(counted).shuffle(seed=1, buffer_size=50),
    "shuffle, map": lambda rows: rows.shuffle(seed=1, buffer_size=50).map(counted),
    "arrow": lambda rows: rows.shuffle(seed=1, buffer_size=50).with_format("torch"),
    "batched": lambda rows: rows.shuffle(seed=1, buffer_size=50).map(dict, batched=True, batch_size=64),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "workers"), [*((name, 0) for name in PIPELINES), ("map, shuffle", 2)])
def test_a_stream_of_datasets_resumes_from_its_state_in_its_plain_order(name, workers, tmp_path, capfd):
    import datasets

    stream = PIPELINES[name](datasets.Dataset.from_dict({"id": range(4000)}).to_iterable_dataset(8))
    loader = DataLoader(stream, 4, num_workers=workers, collate_fn=masked)
    trained, reads = restarted(lambda: loader, tmp_path, 13)
    assert trained == [row for batch in loader for row in batch["id"].tolist()]
    assert reads < 1500 and "fthsdp" not in capfd.readouterr().err


class CountingInATensor(Counting):
    def __iter__(self):
        return ({"id": counted(number)} for number in super().__iter__())

    def state_dict(self):
        return {"done": torch.tensor(self.done)}

    def load_state_dict(self, state):
        self.done = int(state["done"])


@pytest.fixture
def megatron():
    """Its import replaces torch's function for pickled tensors, but only once in a process."""
    torch.storage._load_from_bytes = pytest.importorskip("megatron.core").safe_load_from_bytes


def test_a_state_from_beside_megatron_is_read_without_it(monkeypatch):
    state = pickle.dumps(torch.arange(3), protocol=2)  # which has no lengths before names
    state = state.replace(
        b"torch.storage\n_load_from_bytes", b"megatron.core.safe_globals\nsafe_load_from_bytes"
    )
    monkeypatch.setitem(sys.modules, "megatron.core.safe_globals", None)
    with pytest.raises(ModuleNotFoundError):
        pickle.loads(state)
    assert unpickled(state).tolist() == [0, 1, 2]


@pytest.mark.slow
def test_beside_megatron_a_state_from_before_its_import_is_read(request):
    state = pickle.dumps(torch.arange(3))
    request.getfixturevalue("megatron")
    assert unpickled(state).tolist() == [0, 1, 2]


@pytest.mark.slow
def test_beside_megatron_a_survivor_gets_the_batches_of_a_lagging_shard(megatron):
    test_a_lagging_shard_is_sought_in_another_process_until_its_replica_is_back(0)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["state", "shuffle buffer"])
def test_beside_megatron_a_stream_resumes_from_tensors(megatron, place, tmp_path, capfd):
    import datasets

    rows = datasets.Dataset.from_dict({"id": range(4000)}).to_iterable_dataset(8).map(counted)
    rows = rows.map(lambda row: {"id": torch.tensor(row["id"])}).shuffle(seed=1, buffer_size=50)
    make = lambda: DataLoader(CountingInATensor(size=4000) if place == "state" else rows, 4)  # noqa: E731
    trained, reads = restarted(make, tmp_path, 13)
    assert trained == [row for batch in make() for row in batch["id"].tolist()]
    assert reads < 1500 and "fthsdp" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("own_loader", [False, True])
@pytest.mark.parametrize("library", ["litdata", "streaming"])
def test_a_streaming_dataset_resumes_from_its_state(library, own_loader, workers, tmp_path, capfd):
    module = pytest.importorskip(library)
    from benchmarks.training.stream_libraries import open_stream, write_stream

    write_stream(library, tmp_path / "rows", 4000)
    kind = module.StreamingDataLoader if own_loader else DataLoader
    loader = kind(open_stream(library, tmp_path / "rows", 4, counted), batch_size=4, num_workers=workers)
    trained, reads = restarted(lambda: loader, tmp_path, 13)
    assert sorted(trained) == list(range(4000)) != trained
    assert reads < 600 and "fthsdp" not in capfd.readouterr().err
