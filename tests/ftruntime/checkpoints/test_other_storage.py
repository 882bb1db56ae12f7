"""Storage unlike a local disk and S3: no hard links, real folders, or an account in the URL."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem
from fsspec.registry import _registry

from ftruntime.checkpoints import catalogue, object_path, rotation
from ftruntime.protocol.head import Checkpoint


@pytest.fixture
def claim(tmp_path, monkeypatch):
    def link(*paths):
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    def claim(content):
        catalogue.create_once(tmp_path / "claim", content)
        return (tmp_path / "claim").read_bytes()

    monkeypatch.setattr(os, "link", link)
    return claim


def test_one_of_several_writers_wins_without_hard_links(claim, tmp_path):
    offers = [b"%d" % number for number in range(8)]
    with ThreadPoolExecutor(8) as pool:
        (winner,) = set(pool.map(claim, offers))
    assert winner in offers and os.listdir(tmp_path) == ["claim"]


def test_the_empty_file_of_a_dead_writer_is_taken_over(claim, tmp_path, monkeypatch):
    monkeypatch.setattr(catalogue, "RESERVED_S", 0)
    (tmp_path / "claim").touch()
    assert claim(b"mine") == b"mine"


class Accounts(AbstractFileSystem):
    """Takes its account from the URL by the same hook as adlfs. Every object holds the account's name."""

    @staticmethod
    def _get_kwargs_from_urls(url):
        return {"account_name": url.partition("@")[2].partition(".")[0]}

    def cat_file(self, url):
        return self.storage_options["account_name"].encode()


def test_each_account_in_a_url_gets_its_own_client(monkeypatch):
    monkeypatch.setitem(_registry, "abfs", Accounts)
    monkeypatch.setattr(object_path, "_clients", {})
    for account in ("east", "west"):
        assert object_path.ObjectPath(f"abfs://runs@{account}.example/a/b").read_text() == account


class RealFolders(LocalFileSystem):
    """A bucket with a hierarchical namespace. As with adlfs, ``rm`` also deletes an empty folder."""

    @classmethod
    def _strip_protocol(cls, url):
        return super()._strip_protocol(url.removeprefix("abfs://"))

    def rm(self, urls):
        for path in map(self._strip_protocol, [urls] if isinstance(urls, str) else urls):
            (os.rmdir if os.path.isdir(path) else os.unlink)(path)


def test_rotation_leaves_no_empty_folder_in_a_bucket_with_real_ones(tmp_path, monkeypatch):
    monkeypatch.setitem(_registry, "abfs", RealFolders)
    monkeypatch.setattr(object_path, "_clients", {})
    monkeypatch.chdir(tmp_path)
    run, names = tmp_path / "bucket/run", [f"step-{step}-0123abcd" for step in (1, 2, 3)]
    (run / names[0]).mkdir(parents=True)  # as earlier releases have left it
    for file in (
        f"{names[1]}/notes.txt",
        f"{names[1]}.by-0-0/{catalogue.data_of(0)}",
        f"{names[2]}/recorded.json",
    ):
        catalogue.durable(run / file)
    newest = Checkpoint(step=3, lineage="0123abcd", name=names[2], ledger=())
    rotation.settle(object_path.ObjectPath("abfs://bucket/run"), [newest], 1)
    assert sorted(os.listdir(run)) == names[1:]
