"""An epoch that a dataset keeps in a file gives the plain loop's rows, or is refused before a wrong one."""

import io
import json
import os
import tempfile
import time
from contextlib import closing, suppress

import fsspec
import numpy as np
import pytest
import torch
from filelock import FileLock
from torch.utils.data import DataLoader

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.feeds import feed_of
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.test_workers import THREE_EPOCHS, OverwritingSampler
from tests.processes import Processes

REFUSAL = r"overwrites \S*epoch\S*, which the dataset reads"


def replace(path, epoch):
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as new:
        new.write(str(epoch))
    os.replace(new.name, path)


def relink(path, epoch):
    (folder := path.with_name(f"rows-{epoch}")).mkdir(exist_ok=True)
    (folder / "number").write_text(str(epoch))
    path.unlink(missing_ok=True)
    path.symlink_to(folder)


def forgive(path, epoch):
    with suppress(Exception):
        path.write_text(str(epoch))


def update(path, epoch):
    with path.open("r+" if path.exists() else "w") as file:
        file.write(str(epoch))


WAYS = {  # to write an epoch, and to read it
    "text": (lambda path, epoch: path.write_text(str(epoch)), lambda path: path.read_text()),
    "replaced": (replace, lambda path: path.read_text()),
    "caught": (forgive, lambda path: path.read_text()),
    "in place": (update, lambda path: path.read_text()),
    "link": (relink, lambda path: (path / "number").read_text()),
    "torch": (lambda path, epoch: torch.save(epoch, path), torch.load),
    "numpy": (np.save, np.load),
}


class InFile:
    """Gets its epoch as a plain loop may give it to persistent workers."""

    def __init__(self, folder, way="text"):
        self.path, self.way = folder / "epoch.npy", way

    def overwrite(self, epoch):
        WAYS[self.way][0](self.path, epoch)

    def __len__(self):
        return 8

    def __getitem__(self, index):
        time.sleep(0.2 * (index == 6 and self.is_slow))  # the other worker begins the next epoch
        return index + 100 * self.read()

    def read(self):
        return int(WAYS[self.way][1](self.path))

    is_slow = False


class SetsEpoch(InFile):
    def set_epoch(self, epoch):
        self.overwrite(epoch)


def started(dataset, workers=2, has_peers=False, begins_job=True, persists=True):
    sampler = None if hasattr(dataset, "set_epoch") else OverwritingSampler(dataset)
    feed = feed_of(
        DataLoader(
            dataset, 2, sampler=sampler, num_workers=workers, persistent_workers=persists and workers > 0
        )
    )
    feed.sample(0)
    feed.confirm_changes(begins_job, has_peers)
    dataset.is_slow = workers > 0
    return feed


@pytest.mark.parametrize("kind", [SetsEpoch, InFile], ids=["dataset", "sampler"])
@pytest.mark.parametrize("way", ["text", "caught", "in place", "link", "torch", "numpy"])
def test_an_epoch_that_overwrites_what_samples_read_is_refused_at_the_start(tmp_path, way, kind):
    with pytest.raises(ConfigError, match=REFUSAL):
        started(kind(tmp_path, way))


@pytest.mark.parametrize("kind", [SetsEpoch, InFile], ids=["dataset", "sampler"])
def test_without_workers_only_a_job_of_several_ranks_is_refused(tmp_path, kind):
    with pytest.raises(ConfigError, match=REFUSAL):
        started(kind(tmp_path), 0, has_peers=True)
    with closing(FedJob(lambda: started(kind(tmp_path), 0), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS


class LoadsAtOnce(InFile):
    epoch = 0

    def set_epoch(self, epoch):
        self.overwrite(epoch)
        self.epoch = super().read()

    def read(self):
        return self.epoch


class Mapped(SetsEpoch):
    def __init__(self, folder, way):
        super().__init__(folder, way)
        self.overwrite(0)
        self.epoch = np.load(self.path, mmap_mode="r")

    def read(self):
        return int(self.epoch)


@pytest.mark.parametrize("kind", [LoadsAtOnce, Mapped])
def test_a_file_that_no_sample_opens_counts_if_it_is_read_back_or_mapped(tmp_path, kind):
    with pytest.raises(ConfigError, match=REFUSAL):
        (tmp_path / "link").symlink_to(tmp_path)
        started(kind(tmp_path / "link", "numpy"))


class WritesChanges(InFile):
    epoch = None

    def set_epoch(self, epoch):
        if epoch != self.epoch:
            self.epoch = epoch
            self.overwrite(epoch)


@pytest.mark.parametrize("persists", [False, True])
@pytest.mark.parametrize(("kind", "way"), [(WritesChanges, "caught"), (SetsEpoch, "replaced")])
def test_a_write_that_the_start_cannot_see_is_refused_before_a_wrong_row(tmp_path, kind, way, persists):
    dataset = kind(tmp_path, way)
    with closing(FedJob(lambda: started(dataset, persists=persists), 1)) as job:
        assert job.run(2).values() == THREE_EPOCHS[:8]
        with pytest.raises(ConfigError, match=REFUSAL):
            job.run(1)
    assert dataset.read() == 0


class NamedLate(WritesChanges):
    def __init__(self, folder):
        self.folder, self.way = folder, "replaced"

    def set_epoch(self, epoch):
        self.path = self.folder / "epoch"
        super().set_epoch(epoch)


def test_new_workers_know_a_file_that_set_epoch_names(tmp_path):
    with closing(FedJob(lambda: started(NamedLate(tmp_path), persists=False), 1)) as job:
        with pytest.raises(ConfigError, match=REFUSAL):
            job.run(3)
        assert job.values() == THREE_EPOCHS[:8]


class Resolving(SetsEpoch):
    def read(self):
        return int(self.path.resolve().read_text())


def test_a_file_that_is_replaced_through_a_linked_folder_is_refused(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    with closing(FedJob(lambda: started(Resolving(tmp_path / "link", "replaced")), 1)) as job:
        with pytest.raises(ConfigError, match=REFUSAL):
            job.run(3)
        assert job.values() == THREE_EPOCHS[:8]


class Curriculum(InFile):
    def overwrite(self, epoch):
        if epoch == 2 or not self.path.exists():
            super().overwrite(epoch)


@pytest.mark.parametrize("begins_job", [True, False])
def test_a_sampler_that_first_writes_in_a_later_epoch_is_refused_before_a_wrong_row(tmp_path, begins_job):
    with closing(FedJob(lambda: started(Curriculum(tmp_path), begins_job=begins_job), 1)) as job:
        assert job.run(4).values() == 2 * THREE_EPOCHS[:8]
        with pytest.raises(ConfigError, match=REFUSAL):
            job.run(1)


class NamedByEpoch(InFile):
    """Follows the remedy. It also has a lock, a log, and a file of figures from which no row comes."""

    def set_epoch(self, epoch):
        self.path = self.path.with_name(f"epoch-{epoch}")
        with FileLock(self.path.with_name("lock")), self.path.with_name("log").open("a") as log:
            print("epoch", epoch, file=log)
            figures = self.path.with_name("figures.json")
            figures.write_text(
                json.dumps([*json.loads(figures.read_text() if figures.exists() else "[]"), epoch])
            )
            if not self.path.exists():
                self.overwrite(epoch)

    def read(self):
        with FileLock(self.path.with_name("lock")), self.path.with_name("log").open("a+") as log:
            print("sample", file=log)
            return super().read()


class ReplacedByEqual(InFile):
    def set_epoch(self, epoch):
        self.path = self.path.with_name(f"epoch-{epoch}")
        self.overwrite(epoch)


class NamedByProcess(InFile):
    def set_epoch(self, epoch):
        self.path = self.path.with_name(f"epoch-{os.getpid()}")
        self.overwrite(epoch)


class LinksLatest(NamedByEpoch):
    def __init__(self, folder, way):
        super().__init__(folder, way)
        self.nameless = io.TextIOWrapper(io.BufferedReader(raw := Raw()))
        raw.name = None

    def set_epoch(self, epoch):
        super().set_epoch(epoch)
        (link := self.path.with_name(f"link-{os.getpid()}")).symlink_to(self.path)
        link.replace(self.path.with_name("latest"))


class Raw(io.BytesIO):
    pass


class Fetched(NamedByEpoch):
    """fsspec replaces the index of its cache, and reads it again, for each file."""

    def set_epoch(self, epoch):
        super().set_epoch(epoch)
        cache = str(self.path.with_name(f"cache-{os.getppid()}"))
        files = fsspec.filesystem(
            "filecache", target_protocol="memory", cache_storage=cache, cache_check=1e-9
        )
        for name in (f"{self.path}-a", f"{self.path}-b"):
            files.fs.pipe(name, b"rows")
            files.open(name).close()


class Linked(InFile):
    """Makes a link that is there, locks an empty file, and maps a file for writing that it only reads."""

    epoch = 0

    def __init__(self, folder, way):
        super().__init__(folder)
        np.save(folder / "zero.npy", np.zeros(1))
        (folder / "lock").touch()

    def set_epoch(self, epoch):
        with suppress(FileExistsError), self.path.with_name("lock").open("w"):
            self.path.symlink_to("zero.npy")
        self.epoch = epoch + int(np.load(self.path.with_name("zero.npy"), mmap_mode="r+")[0])

    def read(self):
        self.path.with_name("lock").read_bytes()
        return self.epoch + int(np.load(self.path.with_name("zero.npy"), mmap_mode="r+")[0])


@pytest.mark.parametrize(
    "kind", [NamedByEpoch, ReplacedByEqual, NamedByProcess, LinksLatest, Fetched, Linked]
)
def test_an_epoch_that_changes_no_rows_of_another_process_gives_the_rows_of_the_plain_loop(tmp_path, kind):
    with closing(FedJob(lambda: started(kind(tmp_path, "replaced"), has_peers=True), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS


class Cached(InFile):
    """Fills a cache that is missing or stale, while another rank does so too."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch
        if not self.path.exists() or super().read():
            self.overwrite(0)
            self.overwrite(0)

    def read(self):
        return self.epoch + super().read()


@pytest.mark.parametrize("is_stale", [False, True])
def test_an_epoch_may_fill_a_cache_once(tmp_path, is_stale):
    dataset = Cached(tmp_path, "replaced")
    if is_stale:
        dataset.overwrite(7)
    with closing(FedJob(lambda: started(dataset), 1)) as job:
        assert job.run(6).values() == THREE_EPOCHS


SCRIPT = """
import pathlib, sys, torch
from fthsdp import Trainer
from tests.ftruntime.train.feeds.test_epoch_files import SetsEpoch

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(SetsEpoch(pathlib.Path(), sys.argv[2]), 2, num_workers=int(sys.argv[1]))
for step in Trainer(model, torch.optim.SGD(model.parameters(), 0), loader).steps(until=6):
    for x in step:
        step.backward(model(x[:, None].float()).mean())
"""


@pytest.mark.slow
@pytest.mark.forks
@pytest.mark.parametrize(
    ("ranks", "workers", "way"), [(1, 2, "text"), (1, 2, "replaced"), (2, 0, "text"), (1, 0, "text")]
)
def test_a_launched_job_is_refused_in_one_line(tmp_path, ranks, workers, way):
    """A replaced file is refused in a worker, whose message torch wraps in a traceback."""
    is_refused = ranks > 1 or workers > 0
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        status = job.exit_status(
            job.fthsdp("launch", "--ranks", str(ranks), "--", "train.py", str(workers), way)
        )
    assert bool(status) == ("epoch.npy, which the dataset reads" in job.output) == is_refused, job.output
    assert ranks > 1 or "Traceback" not in job.output, job.output  # the first rank refuses, and leaves
