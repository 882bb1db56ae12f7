"""The host's time for the commit of a Trainer's step, in which its GPU has nothing to do.

The figures are fitted to a 2 GHz host with the store beside it (benchmarks/comparison/gpu_step.md).
"""

from typing import Final

from .work import Work

VOTE_S: Final = 12e-3  # the vote, the write to the store, and the start of the next step
TENSOR_S: Final = 35e-6  # for each trained tensor, mostly in the optimizer's Python
REPLICAS_S: Final = 9e-3  # several replicas first confirm their all-reduce, and take its norm
USUAL_TENSORS: Final = 288  # those of 32 Llama layers
HOST_BPS: Final = 50e9  # the rate of ``host_compute`` in costs.json, since recorded work has no duration


def commit_seconds(replicas: int, tensors: int = USUAL_TENSORS) -> float:
    return VOTE_S + TENSOR_S * tensors + (REPLICAS_S if replicas > 1 else 0.0)


def commit_work(replicas: int, tensors: int) -> Work:
    size = round(HOST_BPS * commit_seconds(replicas, tensors))
    return Work("the Trainer's commit", "host_compute", bytes=size)
