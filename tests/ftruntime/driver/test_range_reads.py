"""A job of real processes that sums by FTAR: on which path a returning replica gets the state."""

import json
import os
import signal
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from ftruntime.driver import Driver, Settings
from ftruntime.ftar.backends import reads_state
from ftruntime.ftar.transport import ucx
from ftruntime.ftar.transport.nixl_reads import NixlReads
from tests.ftruntime.launch.forked_ranks import ForkedRanks
from tests.ftruntime.stores.served import ROOT

from .cluster import Cluster, hasty, summed_by
from .rank import asked, train
from .toy import Toy

pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
pytestmark = pytest.mark.slow

STATE_BYTES = sum(map(len, Toy(0).state()))
CONFIG = summed_by("ftar", ranks_per_replica=1)
CONFIG = msgspec.structs.replace(
    CONFIG,
    catch_up=msgspec.structs.replace(CONFIG.catch_up, mode="zeros"),
    timeouts=msgspec.structs.replace(CONFIG.timeouts, range=30.0),
)


def main(file, pause, until):
    """Run a rank that notes each range that it stages, and that spoils a transfer when it is asked to."""
    settings = msgspec.json.decode(Path(file).read_bytes(), type=Settings, dec_hook=lambda kind, x: kind(x))
    if (Path(file).parent / f"off-{settings.replica}").exists():
        os.environ["FTHSDP_FTAR_READS"] = "0"
    if (Path(file).parent / f"default-{settings.replica}").exists():
        del os.environ["FTHSDP_FTAR_READS"]
    toy = Toy(0)
    driver = Driver(settings, toy)
    Path(file).with_name(f"pid-of-{settings.replica}").write_text(str(os.getpid()))
    states = driver.states
    arrived, read, offer = states.arrived, states.reads.read, NixlReads.offer

    def note(path, donor, size):
        with open(Path(file).parent / "paths", "a") as paths:
            print(json.dumps([path, donor[0], size]), file=paths)

    def over_tcp(source, message, payload):
        note("tcp", source, len(payload))
        arrived(source, message, payload)

    def by_read(source, offered, into, verified):
        note("offered", source, offered.size)
        # Not by the donor itself, whose offer might then never leave.
        for what, number in (("kill-donor", signal.SIGKILL), ("freeze-donor", signal.SIGSTOP)):
            if source[0] == 0 and asked(driver, what):
                os.kill(int(Path(file).with_name("pid-of-0").read_text()), number)
        read(source, offered, into, lambda: (note("read", source, offered.size), verified()))

    def bad_offer(self, data, offered, failed):
        if asked(driver, "refuse", once=False):
            failed("NIXL_ERR_BACKEND")
        elif asked(driver, "shift", once=False):
            offer(self, self._pool.take(len(data)).data, offered, failed)
        else:
            offer(self, data, offered, failed)

    states.arrived, states.reads.read, NixlReads.offer = over_tcp, by_read, bad_offer
    train(driver, toy, until, pause)


@pytest.fixture
def job(request, tmp_path, monkeypatch):
    monkeypatch.setenv("UCX_TLS", "tcp")  # a read then needs its donor to run
    monkeypatch.setenv("FTHSDP_FTAR_READS", "1")
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    timeouts = msgspec.structs.replace(hasty().timeouts, range=2.0)
    is_timed = request.node.get_closest_marker("real_time")
    made = Cluster(tmp_path, msgspec.structs.replace(CONFIG, timeouts=timeouts) if is_timed else CONFIG, 0.1)
    made._forks.close()
    made._forks = ForkedRanks(ROOT, __name__, "ftruntime.ftar.communicator", "ftruntime.ftar.device.kernels")
    yield made
    made.close()


def come_back(job, *files):
    """Kill replica 2 while ``files`` exist. Return the bytes that it got, by path and by path and donor."""
    job.everyone(2)
    (job.folder / "paths").write_text("")
    for name in files:
        (job.folder / name).touch()
    job.kill(2, 0, signal.SIGKILL)
    job.until(lambda: 2 not in job.contributors())
    job.until(lambda: 2 in job.contributors())
    for name in files:
        (job.folder / name).unlink(missing_ok=True)
    return fetched(job)


def fetched(job):
    found = Counter()
    for path, donor, size in map(json.loads, (job.folder / "paths").read_text().splitlines()):
        found.update({path: size, (path, donor): size})
    return found


def test_the_state_travels_by_reads_and_over_tcp_only_from_a_donor_whose_reads_fail(job):
    got = come_back(job)
    assert (got["read"], got["tcp"]) == (STATE_BYTES, 0) and got["read", 0] and got["read", 1]
    for setting in ("off-2", "default-2"):  # by default nothing is read without RDMA
        got = come_back(job, setting)
        assert (got["offered"], got["tcp"]) == (0, STATE_BYTES)
    for fault in ("shift-0-0", "refuse-0-0"):
        got = come_back(job, fault)
        assert got["read", 0] == got["tcp", 1] == 0 < got["tcp", 0] == STATE_BYTES - got["read", 1]
    job.everyone(2)
    said = "".join(path.read_text() for path in job.folder.glob("*.err"))
    assert said.count("of replica 0 comes over TCP: a one-sided read had a wrong checksum") == 1
    assert said.count("serves its state over TCP") == 1
    job.well()


def test_a_host_with_rdma_reads_by_default(monkeypatch):
    monkeypatch.setattr(ucx, "transports", lambda library: [ucx.Transport("rc_mlx5", "mlx5_0:1")])
    assert reads_state()


def test_a_donor_that_dies_during_a_read_costs_a_retry(job):
    job.everyone(2)
    job.fault("crash", 0)
    got = come_back(job, "kill-donor-2-0")
    assert got["offered", 0] and got["read", 1] > STATE_BYTES / 2
    job.everyone(2)
    assert job.launcher.incarnation(1) == 1 and job.launcher.incarnation(2) == 2
    job.well()


@pytest.mark.real_time
def test_a_donor_that_freezes_during_a_read_costs_a_retry(job):
    job.everyone(2)
    job.fault("pause", 0)
    donor = job.launcher.pid(0, 0)
    got = come_back(job, "freeze-donor-2-0")
    assert got["offered", 0] and got["read", 1] > STATE_BYTES / 2
    os.kill(donor, signal.SIGCONT)
    job.heal("pause", 0)
    job.everyone(2)
    assert job.launcher.incarnation(1) == 1 and job.launcher.incarnation(2) == 2
    job.well()
