"""The conformance suite on torch's NCCL group. test_collectives.py runs it on a stand-in with values."""

import pytest

from conformance.allreduce import AllReduceConformance
from ftruntime.ftar import backends
from ftruntime.ftar.verified import Verified
from ftruntime.protocol.config import Ftar, JobConfig, Timeouts
from ftruntime.seams import AllReduceOptions

pytest_plugins = ["tests.cuda.host_kernels"]


class TestNccl(AllReduceConformance):
    capabilities = frozenset({"bfloat16", "float16", "names"})
    device = "cuda:0"
    stalls = 10
    sums = "nccl"


class TestNcclOfShardedReplicas(TestNccl):
    """As a job runs it: after a trial, and after the backward pass."""

    sums = ""
    paths = ("nccl",)

    @pytest.fixture
    def join(self):
        cards, made = {}, []

        def join(me, dtype, timeout_s):
            config = JobConfig(3, 8, ftar=Ftar(sums="nccl"), timeouts=Timeouts(chunk=timeout_s))
            offer = backends.offer(
                AllReduceOptions(dtype, "127.0.0.1", self.device, config), self.paths[1:], (me.replica, 0)
            )
            made.append(Verified(me, offer, cards.get, lambda card: cards.update({me: card})))
            return made[-1]

        yield join
        has_chosen = any(one._since for one in made)  # not in a test that is skipped
        assert not has_chosen or self.paths[-1] in {one.path for one in made}


class TestReplicasOnOneGpu(TestNcclOfShardedReplicas):
    paths = ("nccl", "host")
