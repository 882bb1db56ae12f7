"""Compares a ``MegatronJob`` that submits its buckets early with Megatron's own step, in one replica.

Each argument holds flags of examples/megatron_gpt.py. ``--too-early`` also submits what is finalized later.
"""

import sys
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import torch

from benchmarks.frameworks.megatron_layouts import compare
from examples import megatron_gpt as example
from fthsdp.adapters import _megatron_overlap
from ftruntime.train.loop._buckets import StepBuckets
from ftruntime.train.loop.submitted import SubmittedGradients
from ftruntime.train.model import bucket_groups


def noted_send(self, bucket, send=StepBuckets.send):
    sent.add("early" if torch._C._current_graph_task_id() >= 0 else "late")
    send(self, bucket)


def noted_withdrawal(self, withdraw=SubmittedGradients.withdraw):
    sent.add("withdrawn")
    withdraw(self)


StepBuckets.send, SubmittedGradients.withdraw = noted_send, noted_withdrawal
bucket_groups.PLAIN_BYTES = 1000
_megatron_overlap.job_size = lambda: SimpleNamespace(replicas=2)
example.DistributedDataParallelConfig = partial(example.DistributedDataParallelConfig, bucket_size=400)
for flags in sys.argv[1:]:
    sent, is_too_early = set(), "--too-early" in flags
    args = example.arguments(["--steps=2", "--overlap", *flags.replace("--too-early", "").split()])
    example.initialize(args)
    with patch.object(_megatron_overlap, "FINALIZED", () if is_too_early else _megatron_overlap.FINALIZED):
        error, norm = compare(args)
    print(flags, error, norm, sent)
    assert error < 1e-3 and norm < 1e-5
    assert ("withdrawn" in sent) == is_too_early
    assert "early" in sent or args.pp > 1  # Megatron gives later stages a single bucket
