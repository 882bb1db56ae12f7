"""The rules of all conformance suites: what tests cite, and what back ends may leave out."""

import re
import time
from pathlib import Path

import pytest

from conformance.allreduce import AllReduceConformance
from conformance.broken import Broken, Misuse
from conformance.jobs import JobConformance
from conformance.loaders import LoaderConformance
from conformance.samples import SampleSourceConformance
from conformance.snapshots import SnapshotStoreConformance
from conformance.stores import ConsensusStoreConformance, Place
from conformance.stores.values import record
from conformance.suite import GUARANTEES, guarantee, missing
from conformance.wires import WireConformance
from faultinject.checker.invariant import Invariant
from ftruntime.protocol import store
from tests.tools.device_suite import DeviceConformance
from tests.tools.runtime_suite import RuntimeConformance

from .memory_store import MemoryStore

SUITES = [
    AllReduceConformance,
    ConsensusStoreConformance,
    DeviceConformance,
    JobConformance,
    LoaderConformance,
    RuntimeConformance,
    SampleSourceConformance,
    SnapshotStoreConformance,
    WireConformance,
]
ROOT = Path(__file__).resolve().parents[2]


def _tests(suite):
    return [name for name in dir(suite) if name.startswith("test_")]


def test_guarantee_numbers_match_the_guarantees_page():
    page = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8")
    assert {int(n): name for n, name in re.findall(r"^## (\d+)\. (\w+)$", page, re.M)} == GUARANTEES
    assert {each.name for each in Invariant.__subclasses__()} == set(GUARANTEES.values())


@pytest.mark.parametrize("suite", SUITES)
def test_every_suite_test_cites_a_guarantee_and_only_known_capabilities(suite):
    assert _tests(suite)
    for name in _tests(suite):
        assert guarantee(name), f"{name} cites no guarantee"
        for mark in getattr(getattr(suite, name), "pytestmark", ()):
            missing(suite, mark.args if mark.name == "needs" else ())


def test_an_unknown_capability_is_refused_with_the_list_of_known_ones():
    suite = type("Mine", (ConsensusStoreConformance,), {"capabilities": frozenset({"durabel"})})
    with pytest.raises(ValueError, match=r"Mine: there is no capability 'durabel'; there are: dur"):
        missing(suite, ())


def test_tests_of_undeclared_capabilities_are_skipped_with_a_reason():
    assert missing(ConsensusStoreConformance, ("durable",)) == (
        "durable is not declared: what was answered may be lost when the store dies"
    )
    assert missing(ConsensusStoreConformance, ()) == ""


def test_a_store_may_lose_an_answer_but_not_every_one(monkeypatch):
    monkeypatch.setattr("conformance.stores.member.AGAIN_S", 0.02)
    place = Place(MemoryStore().served, patience_s=0.1)
    member = place.member()
    ask = member.client.ask
    member.client.ask = lambda call, request: call in (2, 4) and (ask(call, request), place.loop.turn())
    assert member.ask(store.Read(True)) == store.View(None, (), ())
    with pytest.raises(pytest.skip.Exception, match="not run: the store lost an answer"):
        member.ask(store.Put(record(0, 1)))
    with pytest.raises(Broken, match=r"none to \d times read"):
        member.ask(store.Read(True))


def test_a_store_that_refuses_its_first_write_ends_the_run_with_its_reason(monkeypatch):
    monkeypatch.setattr("conformance.stores.member.AGAIN_S", 0.02)
    member = Place(MemoryStore().served, patience_s=0.1).member()
    member.client.ask, member.client.reason = lambda call, request: None, "no such table: news"
    with pytest.raises(Misuse, match="refuses requests: no such table: news"):
        member.ask(store.Put(record(0, 1)))


@pytest.mark.slow
@pytest.mark.real_time
def test_an_all_reduce_does_not_fail_because_a_connection_was_slow(monkeypatch):
    """Gloo's members dial inside a round, where a name lookup or a busy machine may hold one up."""
    from ftruntime.ftar.library import rendezvous
    from ftruntime.ftar.library.collective import Collective, Gloo

    dial, delays, timeouts = rendezvous.dial, iter([1.2]), set()
    monkeypatch.setattr(rendezvous, "dial", lambda *given: time.sleep(next(delays, 0)) or dial(*given))

    def join(me, dtype, timeout_s):
        timeouts.add(timeout_s)
        return Collective(me, Gloo(), dtype, host="127.0.0.1", patience=timeout_s)

    suite = type("Quick", (AllReduceConformance,), {"timeout_s": 0.75})()
    suite.test_g10_a_round_that_is_given_up_ends_and_leaves_nothing(join)
    assert min(timeouts) == 0.75
