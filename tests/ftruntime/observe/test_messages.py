"""Tests the messages that go through the logger ``fthsdp``."""

import logging
import subprocess
import sys

import pytest

from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.observe import inform, messages, say, say_error
from ftruntime.observe.messages import PREFIX
from ftruntime.wire import Loop


@pytest.fixture
def logger(monkeypatch):
    monkeypatch.setattr(messages, "_role", "")
    monkeypatch.setenv("FTHSDP_REPLICA", "3")
    monkeypatch.setenv("RANK", "7")
    logger = logging.getLogger("fthsdp")
    yield logger
    logger.setLevel(logging.INFO)
    logger.disabled = False


def levels(capsys):
    inform("100% %s")
    say("b")
    say_error("c")
    return PREFIX.findall(capsys.readouterr().err)


def test_a_line_has_the_time_the_level_the_replica_and_the_rank(logger, capsys):
    say("100% %s \x1b[2J")
    line = capsys.readouterr().err
    assert PREFIX.match(line) and line.endswith(" WARNING [fthsdp replica 3 rank 7] 100% %s \\x1b[2J\n")


@pytest.mark.parametrize("origin", ["replica 3 rank 7", "rank 3/7"], ids=["this release", "release 0.10"])
def test_the_launcher_finds_why_a_rank_ends_behind_the_prefix_of_its_release(origin, tmp_path):
    reason = "rank 7 of replica 3 ends: the disk is full"
    errors = ErrorOutput(Loop(), tmp_path)
    with errors.file("rank", 0) as file:
        file.write(f"2027-01-04 05:01:00.000 ERROR [fthsdp {origin}] {reason}\nlater words\n".encode())
    assert errors.last("rank") == reason
    errors.close()


def test_a_script_sets_the_level_but_cannot_hide_why_a_rank_ends(logger, capsys):
    assert levels(capsys) == ["INFO", "WARNING", "ERROR"]
    logger.disabled = True  # as by ``dictConfig``
    assert levels(capsys) == ["INFO", "WARNING", "ERROR"]
    logger.disabled = False
    logger.setLevel(logging.WARNING)
    assert levels(capsys) == ["WARNING", "ERROR"]
    logger.setLevel(logging.CRITICAL)
    assert levels(capsys) == ["ERROR"]


def test_the_launcher_finds_a_ranks_error_without_its_prefix_and_before_later_news(logger, tmp_path, capsys):
    say("the disk is full")
    inform("replica 3 was back after 2 s")
    errors = ErrorOutput(Loop(), tmp_path)
    with errors.file("rank", 0) as file:
        file.write(capsys.readouterr().err.encode())
    assert errors.last("rank") == "the disk is full"
    errors.close()


BLOCKED = """
import logging, sys, threading
from ftruntime.observe import say, stderr
stderr.DRAIN_S = 60
own = logging.Handler()
own.emit = lambda record: print(sys.stdin.readline().strip(), record.getMessage(), flush=True)
logging.getLogger("fthsdp").addHandler(own)
with stderr.never_blocking():
    say("one")
    say("two")
    print("alive", flush=True)
"""


def test_a_handler_of_the_script_that_blocks_does_not_stop_an_event_loop():
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", BLOCKED], text=True, **pipes) as child:
        assert child.stdout.readline() == "alive\n"
        handled, printed = child.communicate("1\n2\n", timeout=60)
    assert (handled, PREFIX.sub("", printed)) == ("1 one\n2 two\n", "one\ntwo\n")
