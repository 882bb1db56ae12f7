"""Ranks as processes on nixl: real one-sided writes. Kernels are interpreted. Deaths are in
tests/benchmarks/test_ftar_recovery.py."""

import multiprocessing
import os
from pathlib import Path

import pytest
import torch

from ftruntime.ftar.transport.nixl_wire import NixlWire
from ftruntime.ftar.transport.wire_errors import CLASSES
from ftruntime.protocol.ids import MemberId
from tests.ftruntime.driver.namespace import namespace

from .ranks import BOUND_S, Ranks

nixl = pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")


@pytest.fixture
def ranks(tmp_path):
    made = []

    def make(*arguments, **options):
        made.append(Ranks(tmp_path, *arguments, **options))
        return made[-1]

    yield make
    for job in made:
        job.end()


@pytest.mark.slow
def test_sums_equal_the_reference_as_members_change(ranks):
    job = ranks(3, [[0, 1, 2], [0, 2], [1, 2], [0, 1, 2]])
    for replica, rounds in ((0, (1, 2, 4)), (1, (1, 3, 4)), (2, (1, 2, 3, 4))):
        for round in rounds:
            said = job.hear(replica, "round", round)
            assert said["ok"], said
        job.hear(replica, "closed")
    assert [process.wait(BOUND_S) for process in job.processes] == [0, 0, 0], "nixl ends without a crash"


def test_every_nixl_status_has_an_error_class():
    from nixl import _bindings as bindings

    known = {status for statuses in CLASSES.values() for status in statuses}
    ours = {"NIXL_ERR_NOT_POSTED"}  # cannot be: a transfer that was not posted is never asked after
    assert {name for name in dir(bindings) if name.startswith("NIXL_ERR_")} <= known | ours


@pytest.mark.slow
def test_meeting_a_host_that_has_vanished_does_not_wait_for_a_connection(monkeypatch):
    """A blocking connect would time out and raise here; with the system's defaults, after minutes."""
    monkeypatch.setenv("UCX_TLS", "tcp")

    def meet():
        one, other = (NixlWire(MemberId(r, 1), *torch.zeros(2, 4, 64, dtype=torch.uint8)) for r in range(2))
        network.cut("127.0.0.1", ["127.0.0.1"])
        one.meet(other.me, other.card)
        os._exit(0)  # closing the wires would wait for the network

    with namespace() as network:
        Path("/proc/sys/net/ipv4/tcp_syn_retries").write_text("1")  # of this namespace
        # UCX remembers its process's first namespace. With nixl 1.6, later tests could then reach no peer.
        process = multiprocessing.get_context("fork").Process(target=meet)
        process.start()
        process.join()
    assert process.exitcode == 0
