"""Tests how a replica learns its number of earlier starts from the store, and refuses a job that lacks it."""

from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.registry import genesis, register
from ftruntime.train.membership import life_numbers as lives
from ftruntime.train.membership.environment import environment

from .test_trainee import ENVIRONMENT

JOB = JobConfig(replicas=3)


class Store:
    """Answers with one view."""

    up, reason = True, ""

    def __init__(self, loop, callbacks, view):
        self._loop, self._callbacks, self._view = loop, callbacks, view

    def ask(self, call, request):
        self._loop.soon(lambda: self._callbacks.answer(call, self._view))

    def close(self):
        pass


def serve(monkeypatch, head):
    view = s.View(head, (), ())
    monkeypatch.setattr(
        lives, "connect", lambda loop, where, token, who, callbacks: Store(loop, callbacks, view)
    )


@pytest.fixture
def known(monkeypatch):
    """A store that knows of the second life of replica 1."""
    serve(monkeypatch, register(JOB, genesis(JOB), 1, "nonce", attempt=1)[0])


def test_a_job_that_was_never_created_reports_no_earlier_starts(monkeypatch):
    serve(monkeypatch, None)
    assert lives.lives_before(environment(ENVIRONMENT), "job") == 0


def test_a_replica_learns_its_number_of_earlier_starts_from_the_store(known):
    assert lives.lives_before(environment(ENVIRONMENT), "job") == 2


@pytest.mark.parametrize("replica", [0, 4])
def test_a_replica_number_outside_the_job_is_refused_in_one_line(known, replica):
    """It was told of an index that is out of range."""
    me = msgspec.structs.replace(environment(ENVIRONMENT), replica=replica, replicas=5)
    with pytest.raises(
        ConfigError, match=r"^FTHSDP_REPLICAS is 5, but the job at .* has 3 replicas: set it to 3"
    ):
        lives.lives_before(me, "job")


def test_a_job_with_checkpoints_may_start_again_with_more_replicas(known, tmp_path):
    me = msgspec.structs.replace(environment(ENVIRONMENT), replica=4, replicas=5, checkpoints=tmp_path)
    assert lives.lives_before(me, "job") == 0


def test_ranks_agree_on_fresh_keys_whatever_earlier_starts_left_in_the_store():
    """The restart counts of torchrun differ between nodes, so they cannot name a life."""
    store, prefixes = lives.dist.HashStore(), []
    store.set("fthsdp/request/2", "of a rank that died while it asked")
    with ThreadPoolExecutor(3) as threads:
        for order in ((0, 1, 2), (2, 1, 0), (1, 0, 2)):
            (agreed,) = set(threads.map(lambda rank: lives.agree_on_prefix(store, rank, 3), order))
            prefixes.append(agreed)
    assert len(set(prefixes)) == 3
