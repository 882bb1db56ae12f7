"""The arguments with which tests run the examples, and the comparison of their results."""

from pathlib import Path

import torch

ROOT = Path(__file__).resolve().parents[3]
TIMEOUTS = "chunk=5,round=20,close=25,lease=21,seal=6,poll=2,store=1,start_grace=60,linger=300"
SMALL = ["--width", "32", "--depth", "1", "--timeouts", TIMEOUTS]


def held(replica, step):
    """Arguments that go before a script: see held.py."""
    return ["-m", "tests.ftruntime.train.held", str(replica), str(step)]


def shards(path):
    return [t.to_local() if hasattr(t, "to_local") else t for t in torch.load(path)]


def end_equal(one, other):
    """Whether the parameters in two files are equal to the bit."""
    return all(torch.equal(x, y) for x, y in zip(shards(one), shards(other), strict=True))
