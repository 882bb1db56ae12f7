"""Tests that text from scripts and peers is displayed literally and never interpreted, and that the token
file is private."""

import os

import pytest
from rich.console import Console

from fthsdp.commands.status import shown
from ftruntime.observe import short
from ftruntime.stores.query import CONNECT, Connect, kept_token

TOKEN = "a token of sixteen and more"


@pytest.mark.parametrize(
    ("cause", "seen"),
    [
        ("KeyError: expected [batch, seq] but got [heads]", "expected [batch, seq] but got [heads]"),
        ("no file in [/data/shards]", "no file in [/data/shards]"),
        ("bad \x1b[2J\x1b]0;mine\x07", r"bad \x1b[2J\x1b]0;mine\x07"),
    ],
)
def test_an_error_message_is_displayed_literally(cause, seen):
    failure = {"time": 0.0, "round": 3, "culprit": 1, "cause": cause, "seen_by": ["launcher"]}
    found = {
        "job": "job", "status": "running", "step": 1, "round": 1, "step_seconds": 0.1, "lineage": "a",
        "lost_seconds": {}, "reason": "", "replicas": [], "failures": [failure],
    }  # fmt: skip
    with (console := Console(width=130)).capture() as said:
        console.print(shown(found))
    assert seen in said.get()
    assert "\x1b" not in short(cause)


def test_the_token_file_is_readable_only_by_its_owner(tmp_path):
    victim = tmp_path / "mine.txt"
    victim.write_text("precious")
    (tmp_path / "connect.new").symlink_to(victim)  # as another user of the folder may leave it
    Connect("127.0.0.1:1", "job", TOKEN).write(tmp_path)
    kept = (tmp_path / CONNECT).stat()
    assert (kept.st_uid, kept.st_mode & 0o777) == (os.geteuid(), 0o600)
    assert victim.read_text() == "precious"


def test_a_stored_token_is_reused_only_if_its_file_is_private(tmp_path):
    assert kept_token(tmp_path, "job") == ""
    Connect("127.0.0.1:1", "job", TOKEN).write(tmp_path)
    assert kept_token(tmp_path, "job") == TOKEN
    assert kept_token(tmp_path, "another") == ""
    (tmp_path / CONNECT).chmod(0o644)
    assert kept_token(tmp_path, "job") == ""
