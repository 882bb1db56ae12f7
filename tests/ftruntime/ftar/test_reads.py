"""One-sided reads between processes on nixl, while the peer is stopped or killed. UCX is kept to TCP,
on which a read needs the peer to run."""

import ctypes
import queue
import signal
import time
from multiprocessing.connection import Client, Listener
from pathlib import Path

import numpy as np
import pytest

from ftruntime.ftar.transport import nixl_reads
from ftruntime.ftar.transport.nixl_reads import NixlReads
from ftruntime.protocol.ids import MemberId
from ftruntime.system.memory import Pool
from tests.ftruntime.launch.forked_ranks import ForkedRanks
from tests.ftruntime.stores.served import ROOT

pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
pytestmark = pytest.mark.slow

SIZE = 32 << 20  # more than a socket's buffers hold
BOUND_S = 60
STATE, OWN = 7, 1  # the bytes that the peer offers, and those that this process keeps


def offer(reads, data):
    answers = queue.SimpleQueue()
    reads.offer(data.data, answers.put, answers.put)
    return answers.get(timeout=BOUND_S)


def begin(reads, region, into):
    """Start a read, and return a function that waits for its outcome."""
    outcome = queue.SimpleQueue()
    reads.read(region, into.data, outcome.put)
    return lambda: outcome.get(timeout=BOUND_S)


def settle(reads, task=lambda: None):
    """Run ``task`` on the thread of ``reads``, after all earlier tasks, and wait for it."""
    over = queue.SimpleQueue()
    reads._tasks.put((lambda: over.put(task()), over.put))
    assert over.get(timeout=BOUND_S) is None


def main(address):
    """Run as the peer: offer a block that is already back in its pool, and wait to be killed."""
    pool = Pool()
    reads = NixlReads(MemberId(0, 1), pool)
    block = pool.take(SIZE)
    block[:] = STATE
    with Client(address) as test:
        region = offer(reads, block)
        del block
        pool.trim()
        pool.trim()
        test.send(region)
        test.recv()


@pytest.fixture(scope="module")
def forks():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        server = ForkedRanks(ROOT, __name__)
        yield server
        server.close()


class Pair:
    """A peer that has offered ``region``, and a reader with its own ``pool`` that has read it once."""

    def __init__(self, forks, folder):
        with Listener(str(folder / "socket")) as listener:
            self.peer = forks.start(folder / "peer.err", listener.address)
            self.line = listener.accept()
        self.region = self.line.recv()
        self.pool = Pool()
        self.reads = NixlReads(MemberId(1, 1), self.pool)

    def read(self):
        into = self.pool.take(SIZE)
        into[:] = 0
        assert begin(self.reads, self.region, into)() == ""
        return into.copy()

    def stall(self):
        """Stop the peer, and begin a read whose buffer the caller has given up."""
        self.read()
        self.peer.send_signal(signal.SIGSTOP)
        while "stopped" not in Path(f"/proc/{self.peer.pid}/status").read_text():
            time.sleep(1e-3)
        outcome = begin(self.reads, self.region, self.pool.take(SIZE))
        settle(self.reads)
        return outcome

    def take_all(self):
        """Fill every buffer that the pool has free, and one more."""
        taken = [self.pool.take(SIZE) for _ in range(self.pool.free // SIZE + 1)]
        for buffer in taken:
            buffer[:] = OWN
        return taken


@pytest.fixture
def pair(forks, tmp_path):
    made = Pair(forks, tmp_path)
    yield made
    made.peer.kill()
    made.peer.wait(BOUND_S)
    made.reads.close()


def test_a_read_gets_the_offered_bytes_even_after_their_pool_was_trimmed(pair):
    assert (pair.read() == STATE).all() and pair.peer.poll() is None


@pytest.mark.parametrize("is_planted", [False, True])
def test_a_late_read_lands_in_no_buffer_that_is_in_use(pair, monkeypatch, is_planted):
    """The planted bug lets the pool have the buffer of a read that is still under way."""
    real = nixl_reads._Read

    def unowned(peer, into, *rest):
        alias = np.frombuffer((ctypes.c_char * len(into)).from_address(into.ctypes.data), np.uint8)
        return real(peer, alias, *rest)

    if is_planted:
        monkeypatch.setattr(nixl_reads, "_Read", unowned)
    outcome = pair.stall()
    in_use = pair.take_all()
    pair.peer.send_signal(signal.SIGCONT)
    assert outcome() == ""
    assert any((buffer != OWN).any() for buffer in in_use) == is_planted


def test_a_killed_peer_fails_the_read_and_its_buffer_is_reused_only_after_a_while(pair):
    outcome = pair.stall()
    pair.peer.kill()
    assert outcome().startswith("NIXL_ERR_")
    assert pair.pool.used == SIZE
    skip_ahead(pair.reads, nixl_reads.DRAIN_S)
    assert pair.pool.used == 0


def test_an_offered_block_is_given_back_once_no_request_can_be_under_way(pair):
    offer(pair.reads, pair.pool.take(SIZE))
    kept = []
    for seconds in (nixl_reads.CUT_DRAIN_S / 2, nixl_reads.CUT_DRAIN_S):
        skip_ahead(pair.reads, seconds)
        pair.pool.trim()
        pair.pool.trim()
        kept.append(pair.pool.free)
    assert kept == [SIZE, 0]


def skip_ahead(reads, seconds):
    """Have ``reads`` give up what it would after ``seconds``."""
    settle(reads, lambda: reads._expire(time.monotonic() + seconds))
