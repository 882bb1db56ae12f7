"""A large replica agrees on small values along a tree. Its ranks are forks here, and talk over real gloo."""

import hashlib
import json
import multiprocessing
import os
import struct
import subprocess
import sys
from pathlib import Path

import pytest
import torch.distributed as dist

from ftruntime.train.model import replica_collectives as agree

pytestmark = pytest.mark.slow
RANKS = 21  # no power of two, and more than FEW_RANKS


def rank_main(rank, folder):
    dist.init_process_group("gloo", store=dist.FileStore(f"{folder}/store"), rank=rank, world_size=RANKS)
    dist.all_reduce = dist.all_gather_object = None  # these go round a ring
    sent, send = [], dist.send
    dist.send = lambda tensor, peer, *rest: sent.append(peer) or send(tensor, peer, *rest)
    results = {
        "distinct": agree.distinct({"stage": rank // 6}),
        "gathered": agree.gathered(rank * rank),
        "first_given": agree.first_given(f"error {rank}" if rank in (11, 12, 20) else ""),
        "none_given": agree.first_given(""),
        "largest": agree.largest(-abs(rank - 13)),
        "distinct_each": agree.distinct_each({"stage": rank // 6}, "same"),
        "largest_each": agree.largest_each(rank, -rank),
        "digest": agree.replica_digest(b"%d" % rank),
        "in_groups": [agree.held_in_groups(b"%d" % (rank // 3), size) for size in (3, 7)],
    }
    Path(folder, f"{rank}.json").write_text(json.dumps({"results": results, "sent": sent}))
    dist.barrier()


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("agreements")
    variables = os.environ | {"TORCH_GLOO_LAZY_INIT": "1", "GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run([sys.executable, "-m", __name__, folder], env=variables, check=True, timeout=300)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(RANKS)]


def test_all_ranks_get_the_values_in_the_order_of_the_ranks(ranks):
    found = ranks[0]["results"]
    assert all(rank["results"] == found for rank in ranks)
    assert found["distinct"] == [[{"stage": n}, 6 * n, 6 if n < 3 else 3] for n in range(4)]
    assert found["distinct_each"] == [found["distinct"], [["same", 0, RANKS]]]
    assert found["largest_each"] == [RANKS - 1, 0]
    assert found["gathered"] == [rank * rank for rank in range(RANKS)]
    assert found["first_given"] == ["error 11", 11, 1] and found["none_given"] is None
    assert found["largest"] == 0 and found["in_groups"] == [True, False]


def test_the_digest_is_the_sum_that_stored_jobs_have(ranks):
    digests = (hashlib.blake2b(b"%d:%d" % (rank, rank), digest_size=16).digest() for rank in range(RANKS))
    sums = map(sum, zip(*(struct.unpack("<4I", digest) for digest in digests), strict=True))
    assert ranks[0]["results"]["digest"] == "".join(f"{part % 2**32:08x}" for part in sums)


def test_an_agreement_is_one_value_to_one_parent_and_reaches_the_root_in_logarithmic_hops(ranks):
    def hops(rank):
        (parent,) = set(ranks[rank]["sent"]) or {None}
        return 0 if parent is None else 1 + hops(parent)

    assert max(map(hops, range(RANKS))) == 4
    assert {len(rank["sent"]) for rank in ranks[1:]} == {2 * 10}, "a length and a value for each of 10 calls"


def test_a_replica_returns_with_few_agreements(tmp_path):
    launch = [
        sys.executable,
        "-m",
        "fthsdp",
        "launch",
        "--replicas=2",
        "--ranks=2",
        f"--folder={tmp_path}/run",
    ]
    script = [Path(__file__).with_name("returning_rank.py"), tmp_path / "callers.json"]
    subprocess.run([*launch, "--", *script], check=True, timeout=300)
    callers = json.loads((tmp_path / "callers.json").read_text())
    assert 0 < len(callers) <= 17, callers


if __name__ == "__main__":
    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=rank_main, args=(n, sys.argv[1]), daemon=True) for n in range(RANKS)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
    sys.exit(any(process.exitcode != 0 for process in processes))
