"""Three hosts that sum by FTAR as the ranks of a job do, with the default timeouts. The test is their
driver."""

import multiprocessing
import time

import torch

from ftruntime.ftar import backends
from ftruntime.ftar.verified import Verified
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import AllReduceOptions, Failure, Summing

from .hosts import Host, interrupt
from .network import NICS

ALL = (0, 1, 2)
GRADIENT_BYTES = 3 << 19
CONFIG = JobConfig(len(ALL), 1, ftar=Ftar(sums="ftar", chunk_bytes=64 << 10))


def gradient(replica, round):
    """Return whole numbers, whose sum is the same in every order."""
    return torch.arange(GRADIENT_BYTES // 4, dtype=torch.float32) * (replica + 1) + round


class Member:
    def __init__(self, me, cards, given_up):
        self._me, self._cards, self._given_up = me, cards, given_up
        offer = backends.offer(AllReduceOptions("float32", "127.0.0.1", "cpu", CONFIG), (), (me.replica, 0))
        self._ftar = Verified(me, offer, lambda peer: (cards / str(peer)).read_bytes(), self._publish)

    def _publish(self, card):
        new = self._cards / f"new-{self._me}"
        new.write_bytes(card)
        new.replace(self._cards / str(self._me))

    def all_reduce(self, round, members):
        """Return None if the sums are right, and the report if the round has failed."""
        own = gradient(self._me.replica, round).view(torch.uint8)
        sums = torch.zeros_like(own)
        try:
            self._ftar.all_reduce(
                Summing(round, members, (len(own),), [own], [sums], lambda: self._given_up.value >= round)
            )
        except Failure as failure:
            self._given_up.value = max(self._given_up.value, round)
            return failure.report
        assert sums.view(torch.float32).equal(sum(gradient(member.replica, round) for member in members))
        return None

    def close(self):
        self._ftar.close()


class Ring:
    def __init__(self, cards):
        self.hosts, self._ids = {}, {}
        self._cards = cards
        self._given_up = multiprocessing.RawValue("q")  # the last round that any member has given up
        self._round = 0
        self._began_s = 0.0
        for replica in ALL:
            self.start(replica)

    def start(self, replica):
        incarnation = self._ids[replica].incarnation + 1 if replica in self._ids else 1
        me = self._ids[replica] = MemberId(replica, incarnation)
        self.hosts[replica] = Host(NICS[replica], Member, me, self._cards, self._given_up)

    def begin(self, replicas=ALL):
        self._round += 1
        self._began_s = time.monotonic()
        for replica in replicas:
            self.hosts[replica].begin("all_reduce", self._round, tuple(self._ids[one] for one in replicas))

    def interrupt(self, fault):
        """Begin a round of all members, and call ``fault`` while its chunks are under way."""
        interrupt(self.begin, NICS[2], GRADIENT_BYTES // 8, fault)

    def give_up(self):
        self._given_up.value = self._round

    def failures(self, replicas=ALL):
        """Wait for the round at ``replicas``, and return the reports of those at which it has failed."""
        reports = {replica: report for replica in replicas if (report := self.hosts[replica].result())}
        reasons = {replica: report.reason for replica, report in reports.items()}
        seconds = time.monotonic() - self._began_s
        print(f"round {self._round} at {replicas}, {seconds:.2f} s: {reasons or 'right'}")
        assert all(report.error_class < ErrorClass.LOCAL_FATAL for report in reports.values())
        return reports

    def sums(self, replicas=ALL):
        """Run a round, and return whether all members have got the right sums through their NICs."""
        before = {nic: nic.received_bytes for nic in NICS if nic.number in replicas}
        self.begin(replicas)
        if self.failures(replicas):
            return False
        assert all(nic.received_bytes - count >= GRADIENT_BYTES for nic, count in before.items())
        return True
