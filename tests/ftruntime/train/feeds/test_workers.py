"""The workers of a DataLoader live as long as their rank, and each has a dataset of its own."""

import copy
import mmap
import multiprocessing
import os
import random
import select
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from functools import partial
from itertools import product
from multiprocessing.managers import SyncManager
from multiprocessing.shared_memory import ShareableList, SharedMemory
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch
from torch.utils.data import DataLoader, Sampler, WeightedRandomSampler

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.feeds import Sharded, feed_of
from ftruntime.train.feeds.workers import tie_workers
from tests.ftruntime.train.feeds.fed import FedJob
from tests.processes import Processes

RANK = """
import os, sys, time
import torch
from ftruntime.train.feeds.workers import tie_workers

def worker_pid(batch):
    return os.getpid()

if __name__ == "__main__":
    loader = torch.utils.data.DataLoader(
        [0] * 9, num_workers=1, collate_fn=worker_pid, multiprocessing_context=sys.argv[1]
    )
    tie_workers(loader)
    batches = iter(loader)
    print(next(batches), flush=True)
    time.sleep(600)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_worker_ends_when_its_rank_is_killed(tmp_path, method):
    (tmp_path / "rank.py").write_text(RANK)
    with subprocess.Popen([sys.executable, tmp_path / "rank.py", method], stdout=subprocess.PIPE) as rank:
        worker = psutil.Process(int(rank.stdout.readline()))
        rank.kill()
        try:
            rank.communicate(timeout=120)  # the pipe ends when no process of the rank is left
        except subprocess.TimeoutExpired:
            worker.kill()
            pytest.fail("the worker has outlived its rank")


UNGUARDED = """
import torch
from fthsdp import Trainer

model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.ones(8, 1), num_workers=1, multiprocessing_context="forkserver")
for step in Trainer(model, torch.optim.SGD(model.parameters()), loader).steps(until=2):
    for x in step:
        step.backward(model(x).mean())
"""


@pytest.mark.slow
def test_a_worker_that_runs_the_script_again_does_not_become_a_rank(tmp_path):
    (tmp_path / "train.py").write_text(UNGUARDED)
    command = [sys.executable, "-m", "fthsdp", "launch", "--tries", "1", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and 'multiprocessing_context="fork"' in done.stderr, done.stderr


def slow_batch(batch):
    time.sleep(6 * batch[0])  # torch looks whether its workers live after 5 s
    return os.getpid()


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, "forkserver"])
def test_a_slow_batch_arrives_after_sigterm_to_all_processes(method):
    loader = DataLoader([0, 1], num_workers=1, collate_fn=slow_batch, multiprocessing_context=method)
    tie_workers(loader)
    batches = iter(loader)
    worker = psutil.Process(next(batches))
    subprocess.run(["sh", "-c", "kill $@", "sh", *map(str, {worker.pid, worker.ppid()} - {os.getpid()})])
    assert list(batches) == [worker.pid]


@pytest.mark.slow
def test_the_background_reader_starts_workers_after_its_rank_has():
    def make(shard, shards):
        return DataLoader(range(shard, 256, shards), num_workers=1, multiprocessing_context="forkserver")

    with closing(FedJob(lambda: Sharded(make, 1))) as job:
        job.ledger = (80, 40)
        feed = job.feeds[0][0]
        feed.follow_lagging(job.plan([0], readers={0: ()}))
        assert feed._background[1].get(40)[0].item() == 81


class Rows(list):
    epoch = 0

    def __getitem__(self, index):
        return 100 * self.epoch + index


def local_sampler(rows):
    class Backwards(Sampler):
        def set_epoch(self, epoch):
            self.rows.epoch = epoch

        def __len__(self):
            return 4

        def __iter__(self):
            return reversed(range(4))

    sampler = Backwards()
    sampler.rows = rows
    return sampler


def drawing_sampler(rows):
    return WeightedRandomSampler([1, 2, 3, 4], 4, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("sampler", [local_sampler, drawing_sampler])
def test_a_sampler_need_not_be_fit_to_send_to_a_worker(sampler):
    def read(workers):
        rows = Rows(range(4))
        loader = DataLoader(rows, 2, sampler=sampler(rows), num_workers=workers)
        with closing(FedJob(lambda: loader, 1)) as job:
            job.feeds[0][0].sample(0)
            return job.run(6).values()

    assert read(1) == read(0)


class Overwritten:
    def __init__(self):
        self.nested = {"a": [{"b": ({"rows": torch.arange(8)},)}]}

    @property
    def rows(self):
        return self.nested["a"][0]["b"][0]["rows"]

    def overwrite(self, epoch):
        self.rows[:] = torch.arange(8) + 100 * epoch

    def __len__(self):
        return 8

    def __getitem__(self, index):
        time.sleep(0.5 * (index == 6))  # the other worker begins the next epoch
        return int(self.rows[index])


class OverwritesItself(Overwritten):
    set_epoch = Overwritten.overwrite


class OverwritingSampler(Sampler):
    def __init__(self, dataset):
        self.dataset = dataset

    def set_epoch(self, epoch):
        self.dataset.overwrite(epoch)

    def __len__(self):
        return 8

    def __iter__(self):
        return iter(range(8))


def overwritten(by, **options):
    dataset = OverwritesItself() if by == "dataset" else Overwritten()
    sampler = None if by == "dataset" else OverwritingSampler(dataset)
    return DataLoader(dataset, 2, sampler=sampler, num_workers=2, persistent_workers=True, **options)


@pytest.mark.parametrize("by", ["dataset", "sampler"])
@pytest.mark.parametrize("method", [None, pytest.param("spawn", marks=pytest.mark.slow)])
def test_a_worker_in_the_next_epoch_does_not_change_the_rows_of_another(by, method):
    with closing(FedJob(lambda: overwritten(by, multiprocessing_context=method), 1)) as job:
        assert job.run(6).values() == [*range(8), *range(100, 108), *range(200, 208)]


class Switched(OverwritesItself):
    def __init__(self):
        super().__init__()
        self.read = torch.zeros(8).share_memory_()
        self.reads = multiprocessing.get_context("spawn").Value("i")

    def __getitem__(self, index):
        self.read[index] = 1
        self.reads.value += 1
        return index


@pytest.mark.parametrize("method", [None, pytest.param("spawn", marks=pytest.mark.slow)])
def test_a_worker_shares_what_the_script_has_shared_and_no_epoch_writes(method):
    loader = DataLoader(Switched(), 2, num_workers=1, multiprocessing_context=method)
    with closing(FedJob(lambda: loader, 1)) as job:
        job.run(2)
    assert loader.dataset.read.all() and loader.dataset.reads.value >= 8
    assert not loader.dataset.rows.is_shared()


SPAWN = multiprocessing.get_context("spawn")
SHARED = {
    "tensor": lambda: torch.zeros(1, dtype=torch.int64).share_memory_(),
    "Value": lambda: SPAWN.Value("i"),
    "RawValue": lambda: SPAWN.RawValue("i"),
    "Array": lambda: SPAWN.Array("i", 1),
}


class SharedEpoch:
    """Gets its epoch as a plain loop gives it to persistent workers."""

    def __init__(self, kind):
        self.epoch = SHARED[kind]()

    def overwrite(self, epoch):
        if hasattr(self.epoch, "value"):
            self.epoch.value = epoch
        else:
            self.epoch[0] = epoch

    def __len__(self):
        return 8

    def __getitem__(self, index):
        time.sleep(self.pause_s * (index == 6))  # the other worker begins the next epoch
        return index + 100 * int(self.epoch.value if hasattr(self.epoch, "value") else self.epoch[0])


class SharesItsEpoch(SharedEpoch):
    set_epoch = SharedEpoch.overwrite


def sharing(kind, by, pause_s=0.3, **options):
    dataset = (SharesItsEpoch if by == "dataset" else SharedEpoch)(kind)
    dataset.pause_s, sampler = pause_s, None if by == "dataset" else OverwritingSampler(dataset)
    return DataLoader(dataset, 2, sampler=sampler, num_workers=2, **{"persistent_workers": True} | options)


def confirmed(loader, **options):
    feed = feed_of(loader, **options)
    feed.confirm_changes(begins_job=True)
    return feed


THREE_EPOCHS = [*range(8), *range(100, 108), *range(200, 208)]


@pytest.mark.parametrize("by", ["dataset", "sampler"])
@pytest.mark.parametrize("kind", SHARED)
def test_an_epoch_in_shared_memory_gives_the_rows_of_the_plain_loop(kind, by):
    with closing(FedJob(lambda: confirmed(sharing(kind, by)), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS


@pytest.mark.slow
def test_spawned_workers_that_begin_in_a_later_epoch_get_the_ranks_copy_of_a_value():
    options = {"multiprocessing_context": "spawn", "persistent_workers": False}
    with closing(FedJob(lambda: confirmed(sharing("Value", "sampler", **options)), 1)) as job:
        assert job.run(4).values() == THREE_EPOCHS[:16]


@pytest.mark.slow
@pytest.mark.parametrize("by", ["dataset", "sampler"])
@pytest.mark.parametrize("kind", ["tensor", "Value"])
def test_a_shared_epoch_is_right_in_replicas_that_lag_restart_and_roll_back(kind, by, tmp_path):
    with closing(FedJob(lambda: confirmed(sharing(kind, by, 0.02), epochs=6), 2, 1, 2, tmp_path)) as job:
        job.run(faults=random.Random(1))
    assert sorted(job.values()) == [100 * epoch + row for epoch in range(6) for row in range(8)]


KILLED = """
import os, sys, torch
from fthsdp import Trainer
from tests.ftruntime.train.feeds.test_workers import sharing

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
job = Trainer(model, torch.optim.SGD(model.parameters(), 0), sharing(sys.argv[1], "dataset"), save_every=1)
for step in job.steps(until=12):
    if step.number == 6 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    for x in step:
        step.backward(model(x[:, None].float()).mean())
        if not step.warm_up:
            with open(f"rows-{step.number:02}", "w") as file:
                print(*x.tolist(), file=file)
"""


@pytest.mark.slow
@pytest.mark.forks
@pytest.mark.parametrize("kind", ["tensor", "Value"])
def test_a_shared_epoch_is_right_after_a_kill(kind, tmp_path):
    (tmp_path / "train.py").write_text(KILLED)
    with Processes(tmp_path) as job:
        assert job.exit_status(job.fthsdp("launch", "--", "train.py", kind)) == 0, job.output
    rows = [int(row) for file in sorted(tmp_path.glob("rows-*")) for row in file.read_text().split()]
    assert (tmp_path / "killed").exists() and rows == THREE_EPOCHS


@pytest.mark.parametrize("by", ["dataset", "sampler"])
@pytest.mark.parametrize("beside", ["view", "array", "large"])
def test_an_epoch_that_writes_to_a_shared_tensor_which_no_copy_can_replace_is_refused(beside, by):
    loader = sharing("tensor", by)
    dataset = loader.dataset
    if beside == "large":
        dataset.epoch = torch.zeros(5 << 20).share_memory_()
    else:
        dataset.other = dataset.epoch[:1] if beside == "view" else dataset.epoch.numpy()
    with pytest.raises(ConfigError, match=r"shared.*assign a new tensor"):
        confirmed(loader)
    loader.num_workers = 0
    confirmed(loader)


@pytest.fixture(params=["mmap", "tensor", "Array", "Manager", "large", "SharedMemory"])
def uncopied(request):
    """Shared memory that no copy can replace, with the value 0 that the first epoch writes too."""
    if request.param == "Manager":
        with multiprocessing.get_context("fork").Manager() as manager:
            yield manager.Value("i", 0)
    elif request.param == "SharedMemory":
        with closing(SharedMemory(create=True, size=1)) as memory:
            memory.unlink()
            yield memory.buf
    elif request.param == "large":
        yield SPAWN.RawArray("i", 5 << 20)
    elif request.param == "tensor":
        yield SHARED["tensor"]().numpy()
    else:
        yield np.frombuffer(mmap.mmap(-1, 4) if request.param == "mmap" else SPAWN.RawArray("i", 1), np.int32)


@pytest.mark.parametrize("by", ["dataset", "sampler"])
def test_an_epoch_that_writes_to_numpys_or_a_managers_shared_memory_is_refused(uncopied, by):
    loader = sharing("tensor", by)
    loader.dataset.epoch = uncopied
    with pytest.raises(ConfigError, match="one worker would change the rows of another"):
        confirmed(loader)


@pytest.mark.parametrize("content", [[1, 0], {1: 0}], ids=["list", "dict"])
def test_an_epoch_may_call_only_methods_of_a_managers_object_that_leave_its_entries(content):
    """A plain list or dict shows which calls change it."""
    loader, kind, tried = sharing("tensor", "dataset"), type(content), set()
    with multiprocessing.get_context("fork").Manager() as manager:
        loader.dataset.rows = rows = getattr(manager, kind.__name__)(content)
        for method, given in product(rows._exposed_, [(), (0,), (1,), (1, 5), ([(2, 3)],)]):
            try:
                getattr(plain := kind(content), method)(*given)
            except TypeError, KeyError, ValueError:
                continue
            loader.dataset.set_epoch = lambda _, m=method, given=given: getattr(rows, m)(*given)
            if plain != content and method != "setdefault":
                tried.add(method)
                with pytest.raises(ConfigError, match=rf"Manager by {method}\(\) .*, so one worker"):
                    confirmed(loader)
            elif method in ("__getitem__", "__iter__", "__len__", "get", "index", "items", "copy"):
                confirmed(loader)
        assert rows.copy() == content
        if kind is dict:  # a new key, such as the epoch, leaves the entries that other workers read
            loader.dataset.set_epoch = lambda epoch: rows.setdefault(epoch, 5)
            confirmed(loader)
            assert rows.copy() == {1: 0, 0: 5}
    assert tried >= {"__setitem__", "__delitem__", "pop", "clear"}
    assert tried >= ({"sort", "append", "extend"} if kind is list else {"update"})


class Curriculum(list):
    def update_epoch(self, epoch):
        self[:] = [epoch]

    put = advance = update_epoch

    def get_level(self, epoch):
        return epoch


@pytest.mark.parametrize("name", ["Curriculum", "Value", "Pool"])
def test_an_epoch_may_call_only_getters_of_a_managers_own_class(name, monkeypatch):
    monkeypatch.setattr(SyncManager, "_registry", SyncManager._registry.copy())
    monkeypatch.setattr(SyncManager, name, None, raising=False)
    writers, readers = ["update_epoch", "put", "advance", "__imul__"], ["get_level", "__contains__"]
    SyncManager.register(name, Curriculum, exposed=[*writers, *readers, "__len__"])
    loader = sharing("tensor", "dataset")
    with multiprocessing.get_context("fork").Manager() as manager:
        loader.dataset.curriculum = curriculum = getattr(manager, name)()
        for method in readers:
            loader.dataset.set_epoch = getattr(curriculum, method)
            confirmed(loader)
        for method in writers:
            loader.dataset.set_epoch = getattr(curriculum, method)
            with pytest.raises(ConfigError, match=rf"Manager by {method}\(\)"):
                confirmed(loader)
        loader.dataset.set_epoch = lambda _: copy.deepcopy(curriculum)
        confirmed(loader)
        assert len(curriculum) == 0


def test_an_epoch_may_use_a_managers_queue_and_lock_and_read_its_event():
    loader = sharing("tensor", "dataset")
    with multiprocessing.get_context("fork").Manager() as manager:
        log, lock, done = loader.dataset.shared = manager.Queue(), manager.Lock(), manager.Event()

        def set_epoch(epoch):
            with lock:
                log.put((epoch, done.is_set(), log.qsize()))

        loader.dataset.set_epoch = set_epoch
        confirmed(loader)
        assert log.get_nowait() == (0, False, 0)
        loader.dataset.set_epoch = lambda _: done.set()
        with pytest.raises(ConfigError, match=r"Manager by set\(\)"):
            confirmed(loader)


@pytest.mark.parametrize("place", ["two objects", "a dict", "the module"])
def test_an_epoch_that_writes_to_a_raw_value_which_no_copy_can_replace_is_refused(place, monkeypatch):
    loader, value = sharing("tensor", "dataset"), SPAWN.RawValue("i")
    if place == "the module":
        monkeypatch.setitem(globals(), "EPOCH", value)
    elif place == "a dict":
        loader.dataset.state = {"epoch": value}
    else:
        loader.dataset.epoch, loader.dataset.transform = value, SimpleNamespace(epoch=value)
    loader.dataset.set_epoch = lambda epoch: setattr(value, "value", epoch)
    with pytest.raises(ConfigError, match="one worker would change the rows of another"):
        confirmed(loader)
    loader.num_workers = 0
    confirmed(loader)


@pytest.mark.parametrize("place", ["a dict", "a list", "the module", "a ShareableList"])
def test_an_epoch_that_writes_to_a_shared_array_which_is_no_attribute_is_refused(place, monkeypatch):
    loader, array = sharing("tensor", "dataset"), np.frombuffer(mmap.mmap(-1, 4), np.int32)
    dataset = loader.dataset
    dataset.state = [array] if place == "a list" else {0: array}
    if place == "the module":
        monkeypatch.setitem(globals(), "EPOCH", dataset.state.pop(0))
        dataset.set_epoch = lambda epoch: globals()["EPOCH"].fill(epoch)
    elif place == "a ShareableList":
        dataset.state = ShareableList([0])
        dataset.state.shm.unlink()
        dataset.set_epoch = partial(dataset.state.__setitem__, 0)
    else:
        dataset.set_epoch = lambda epoch: dataset.state[0].fill(epoch)
    with pytest.raises(ConfigError, match="one worker would change the rows of another"):
        confirmed(loader)
    dataset.set_epoch(1)  # it is writable again


class EpochOfItsClass(SharesItsEpoch):
    epoch, pause_s = SHARED["Value"](), 0.3


class ManyParts(SharedEpoch):
    def __init__(self, kind):
        self.parts = [SharesItsEpoch(kind) for _ in range(40)]
        self.parts[-1].pause_s = 0.3

    def set_epoch(self, epoch):
        for part in self.parts:
            part.set_epoch(epoch)

    def __getitem__(self, index):
        return self.parts[-1][index]


@pytest.mark.parametrize("make", [partial(object.__new__, EpochOfItsClass), partial(ManyParts, "Value")])
def test_a_shared_epoch_of_a_class_or_of_many_parts_gives_the_rows_of_the_plain_loop(make):
    loader = DataLoader(make(), 2, num_workers=2)
    with closing(FedJob(lambda: confirmed(loader), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS


class Forwards(list):
    def set_epoch(self, epoch):
        self.tell(epoch)

    def __getitem__(self, index):
        return self.read(index)


@pytest.mark.parametrize("holder", ["closure", "method", "partial"])
def test_a_shared_epoch_behind_a_function_gives_the_rows_of_the_plain_loop(holder):
    inner, dataset = sharing("Value", "dataset").dataset, Forwards(range(8))
    dataset.tell, dataset.read = {
        "closure": (lambda epoch: inner.set_epoch(epoch), lambda index: inner[index]),
        "method": (inner.set_epoch, inner.__getitem__),
        "partial": (partial(SharedEpoch.overwrite, inner), partial(SharedEpoch.__getitem__, inner)),
    }[holder]
    with closing(FedJob(lambda: confirmed(DataLoader(dataset, 2, num_workers=2)), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS


def test_an_epoch_that_makes_another_view_of_its_shared_tensor_is_refused():
    loader = sharing("tensor", "dataset")
    dataset = loader.dataset
    dataset.set_epoch = lambda epoch: setattr(dataset, "active", dataset.epoch.fill_(epoch)[:1])
    with pytest.raises(ConfigError, match="one worker would change the rows of another"):
        confirmed(loader)


def test_an_epoch_may_reorder_files_that_are_mapped_for_writing(tmp_path):
    loader = sharing("tensor", "dataset")
    dataset, shards = loader.dataset, [np.memmap(tmp_path / name, mode="w+", shape=4) for name in "ab"]
    dataset.shards = shards.copy()
    dataset.set_epoch = lambda epoch: dataset.shards.sort(key=lambda one: one.filename, reverse=not epoch % 2)
    confirmed(loader)
    assert [*map(id, dataset.shards)] == [*map(id, reversed(shards))]


def test_an_epoch_may_read_shared_memory_and_write_to_a_private_array(uncopied):
    loader = sharing("tensor", "dataset")
    dataset = loader.dataset
    dataset.epoch, dataset.cache = np.zeros(2, np.int64)[:1], uncopied
    with closing(FedJob(lambda: confirmed(loader), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS
    assert dataset.cache is uncopied


def test_an_epoch_may_leave_shared_memory_alone():
    feed_of(DataLoader(Switched(), 2, num_workers=2)).confirm_changes(begins_job=True)


class Records:
    """Is right in a plain loop, where Python pickles it for each worker."""

    def __init__(self, path, mode):
        self.__setstate__((path, mode))

    def __getstate__(self):
        return self.file.name, self.file.mode

    def __setstate__(self, state):
        self.file = Path(state[0]).open(state[1], buffering=0)  # noqa: SIM115

    def __len__(self):
        return 8

    def __getitem__(self, index):
        self.file.seek(index)
        time.sleep(0.1)  # the other worker seeks
        return int.from_bytes(self.file.read(1))


@pytest.mark.parametrize("mode", ["rb", "r+b"])
def test_each_worker_has_its_own_offset_in_an_open_file(tmp_path, mode):
    (tmp_path / "rows").write_bytes(bytes(range(8)))
    dataset = Records(tmp_path / "rows", mode)
    with dataset.file, closing(FedJob(lambda: DataLoader(dataset, 2, num_workers=2), 1)) as job:
        assert job.run(2).values() == [*range(8)]


def test_a_new_file_of_rows_that_stands_at_its_end_is_no_log(tmp_path):
    (tmp_path / "rows").touch()
    dataset = Records(tmp_path / "rows", "r+b")
    dataset.file.write(bytes(range(8)))
    with dataset.file, closing(FedJob(lambda: DataLoader(dataset, 2, num_workers=2), 1)) as job:
        assert job.run(2).values() == [*range(8)]


class Spilled:
    __len__, __getitem__ = Records.__len__, Records.__getitem__


@pytest.mark.parametrize("mode", ["w+b", "a+b"])
def test_a_new_binary_file_of_rows_is_no_log_although_its_dataset_cannot_be_pickled(mode):
    dataset = Spilled()
    with tempfile.TemporaryFile(mode, buffering=0) as dataset.file:
        dataset.file.write(bytes(range(8)))
        with closing(FedJob(lambda: DataLoader(dataset, 2, num_workers=2), 1)) as job:
            assert job.run(2).values() == [*range(8)]


def test_an_old_file_of_rows_that_stands_at_its_end_is_no_log(tmp_path):
    (tmp_path / "rows").write_bytes(bytes(range(8)))
    os.utime(tmp_path / "rows", (0, 0))
    records = Records(tmp_path / "rows", "r+b")  # as a global, which each import of the script opens
    records.file.read()
    loader = DataLoader(range(8), 2, num_workers=2, collate_fn=lambda rows: [records[row] for row in rows])
    tie_workers(loader)
    with records.file:
        assert [row for batch in loader for row in batch] == [*range(8)]


class Logged(list):
    def __getitem__(self, index):
        print("read", index, file=self.log, flush=True)
        return index


@pytest.mark.parametrize("mode", ["w", "w+", "a+"])
def test_a_log_keeps_the_lines_of_all_workers_and_of_the_rank(tmp_path, mode):
    loader = DataLoader(dataset := Logged(range(8)), 2, num_workers=2)
    tie_workers(loader)
    with (tmp_path / "log").open(mode) as dataset.log:
        for _ in range(2):
            for batch in loader:
                print("trained", int(batch[0]), file=dataset.log, flush=True)
    lines = [*(f"read {row}" for row in range(8)), *(f"trained {row}" for row in range(0, 8, 2))]
    assert sorted((tmp_path / "log").read_text().splitlines()) == sorted(2 * lines)


class Served:
    """Its rows tell its connections apart. Like an HTTP client, it replaces one that is closed."""

    def __init__(self, server):
        self.server = server.family, server.getsockname()
        self.connect()

    def connect(self):
        self.connection = socket.socket(self.server[0])
        self.connection.connect(self.server[1])

    def __len__(self):
        return 8

    def __getitem__(self, index):
        if select.select([self.connection], [], [], 0)[0]:
            self.connect()
        return os.fstat(self.connection.fileno()).st_ino


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX], ids=["tcp", "unix"])
def test_no_two_workers_share_a_connection(family, workers):
    address = ("127.0.0.1", 0) if family == socket.AF_INET else ""  # Linux chooses a name
    with socket.create_server(address, family=family) as server:
        dataset = Served(server)
        loader = DataLoader(dataset, 2, num_workers=workers)
        tie_workers(loader)
        with dataset.connection:
            used = {one for batch in loader for one in batch.tolist()}
            assert len(used) == workers and (dataset[0] in used) == (workers == 1)


SHARES_BY_NAME = """
import os, socket, torch
from ftruntime.train.feeds.workers import tie_workers
torch.multiprocessing.set_sharing_strategy("file_system")
rows, ends = torch.arange(8).share_memory_(), socket.socketpair()
socket.setdefaulttimeout(30)
loader = torch.utils.data.DataLoader(rows, 2, num_workers=2)
tie_workers(loader)
assert torch.cat([*loader, *loader]).tolist() == [*range(8)] * 2
assert os.get_blocking(ends[0].fileno())
"""


@pytest.mark.slow
def test_workers_keep_torchs_manager_of_shared_memory_and_leave_sockets_blocking():
    subprocess.run([sys.executable, "-c", SHARES_BY_NAME], check=True, timeout=120)
