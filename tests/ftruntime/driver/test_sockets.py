"""Where each kind of job listens, and which sockets a forked child keeps. See also test_schedulers.py."""

import contextlib
import importlib.util
import os
import socket
import subprocess
import time

import psutil
import pytest

from ftruntime.wire import Connection, Loop
from ftruntime.wire.interface import confine_libraries
from tests.ftruntime.launch.schedulers import ip
from tests.ftruntime.stores.etcd import Etcd, needs_etcd
from tests.processes import FTHSDP

from .launched import SCRIPT, Launched, listening, without_private
from .namespace import namespace


@pytest.mark.slow
def test_workers_of_an_emulation_listen_on_loopback_only(tmp_path):
    command = [*FTHSDP, "emulate", "--workers", "2", "--steps", "100000", "--run-dir", tmp_path / "run"]
    with subprocess.Popen(command) as run:
        try:
            deadline = time.monotonic() + 240
            while len(found := listening(run)) < 3:  # the TCPStore, and gloo in each worker
                assert run.poll() is None and time.monotonic() < deadline, found
                time.sleep(0.3)
            assert set(found) == {"127.0.0.1"}
        finally:
            for process in (*psutil.Process(run.pid).children(recursive=True), run):
                process.kill()


@contextlib.contextmanager
def two_interfaces():
    with namespace():
        ip("link add asked type veth peer name other", "link set asked up", "link set other up")
        ip("addr add 10.77.1.1/24 dev asked", "addr add 10.77.2.1/24 dev other")
        yield


@pytest.mark.slow
@needs_etcd
@pytest.mark.parametrize("sums", ["nccl", "ftar"])
def test_libraries_listen_where_asked_and_a_forked_child_keeps_none_of_their_sockets(tmp_path, sums):
    if sums == "ftar" and importlib.util.find_spec("nixl") is None:
        pytest.skip("nixl is not installed")
    # UCX finds interfaces in /sys, which must be that of the namespace.
    setup = 'mount -t sysfs sysfs /sys && unset GLOO_SOCKET_IFNAME UCX_NET_DEVICES && exec "$@"'
    with two_interfaces(), contextlib.closing(Etcd(tmp_path)) as etcd:
        store = f"etcd://{etcd.endpoints[0]}"
        with contextlib.closing(Launched(tmp_path, store, FTHSDP_SUMS=sums)) as job:
            options = ["--replicas=2", "--interface=asked", f"--store={store}", f"--folder={tmp_path}"]
            launcher = job.start(
                "unshare", "-m", "sh", "-c", setup, "sh", *FTHSDP, "launch", *options, *SCRIPT
            )
            job.all_train()
            rank = job.rank(1, 0)
            assert set(listening(launcher)) == {"10.77.1.1"} and len(listening(rank)) > 1
            (tmp_path / "child-1-0").touch()
            job.until((tmp_path / "journals/forked").exists)
            assert [child.net_connections("inet") for child in rank.children()] == [[]]
            job.all_train()
            assert job.incarnations == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("interface", "address"), [("", "127.0.1.1"), ("asked", "10.77.1.1")])
def test_workers_whose_host_name_means_loopback_meet_on_one_interface(monkeypatch, interface, address):
    from emulator.virtual.workers import wire

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interface)
    monkeypatch.setenv("FTHSDP_TOKEN", "the token of these workers")
    monkeypatch.setattr("ftruntime.wire.interface.addresses", lambda host, port: ["127.0.1.1"])
    first, second = (wire.Meeting("debian", 29500, rank, 2, 60) for rank in (0, 1))
    with two_interfaces(), contextlib.ExitStack() as opened:
        wire._store(first, opened).set("key", "value")
        assert wire._store(second, opened).get("key") == b"value"
        listeners = subprocess.check_output(["ss", "-Hltn"], text=True).splitlines()
        assert without_private(line.split()[3] for line in listeners) == [f"{address}:29500"]
        monkeypatch.setenv("FTHSDP_TOKEN", "the token of other workers")
        with pytest.raises(wire.WorkersError, match="refuses the token"):
            wire._store(second, opened)


def test_gloo_keeps_the_users_own_interface(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", {"GLOO_SOCKET_IFNAME": "ib0"})
        confine_libraries("127.0.0.1")
        assert os.environ == {"GLOO_SOCKET_IFNAME": "ib0"}


@pytest.mark.slow
def test_the_kernel_counts_unanswered_tries_for_a_lost_host_but_not_for_a_peer_that_does_not_read():
    with namespace(), socket.create_server(("127.0.0.1", 0)) as server:
        lost, full = (Connection(Loop(), socket.create_connection(server.getsockname()), None) for _ in "ab")
        with contextlib.suppress(BlockingIOError):
            while True:
                full.sock.send(bytes(1 << 20))
        time.sleep(2)  # for three probes of the full window
        assert lost.unanswered_tries() == 0 and full.unanswered_tries() < 2
        ip("link set lo down")
        lost.sock.send(b"x")
        deadline = time.monotonic() + 60
        while lost.unanswered_tries() < 3:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        lost.close(), full.close()
