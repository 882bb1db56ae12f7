"""Tests the valid values of FTHSDP_STORE, and the one-line errors for invalid ones."""

import importlib.util

import pytest

from ftruntime.launch.__main__ import main
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import Where, where
from ftruntime.wire import Endpoint


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("localhost:29600", Where((Endpoint("localhost", 29600),))),
        ("store-0.yet-to-come:29600", Where((Endpoint("store-0.yet-to-come", 29600),))),
        ("[::1]:29600", Where((Endpoint("::1", 29600),))),
    ],
)
def test_a_store_address_gives_its_kind_and_location(text, found):
    assert where(text) == found
    assert where(str(found)) == found


def test_etcd_servers_keep_their_host_names():
    pytest.importorskip("aetcd")
    text = "etcd://etcd-0.somewhere:2379,[fd00::1]:2379"
    assert where(text) == Where((Endpoint("etcd-0.somewhere", 2379), Endpoint("fd00::1", 2379)), "etcd")
    assert str(where(text)) == text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("somewhere", "'somewhere' is no HOST:PORT; give it as HOST:PORT"),
        ("zookeeper://a:1", "there is no 'zookeeper'; give it as"),
        ("a:1,b:2", "only an etcd has several endpoints"),
        ("etcd://a:1,b", "'b' is no HOST:PORT"),
        ("127.0.0.1:99999", "'127.0.0.1:99999' is no HOST:PORT"),
    ],
)
def test_an_invalid_store_address_gives_a_one_line_error(text, reason, capsys, tmp_path):
    with pytest.raises(ConfigError) as reported:
        where(text)
    assert reason in str(reported.value) and "\n" not in str(reported.value)
    assert main(["--store", text, "--folder", str(tmp_path), "--", "train.py"]) == 2
    assert capsys.readouterr().err.endswith(f"the job does not start: {reported.value}\n")


def test_a_client_that_is_not_installed_is_named(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"aetcd is missing; install fthsdp\[etcd\]"):
        where("etcd://127.0.0.1:2379")
