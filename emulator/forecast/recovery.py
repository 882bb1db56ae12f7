"""What a failure costs a whole job: the published figures, as functions of its size.

Each function names the figures that it uses. They describe the published systems only: the costs of this
project's runtime are emulated, never assumed. Source of all figures: second-hand notes on arXiv 2602.00277.
"""

import math

from faultinject.restart import communicator_init_seconds

LARGEST = 98_304  # GPUs of the job that the parts were published for
WARM_ALLOCATION_S, COLD_ALLOCATION_S = 30.0, 240.0  # middles of 20-40 s and 3-5 min
FIRST_STEP_S = 180.0  # middle of 2-4 min
# Not published. With it the parts add up to the published ten minutes of a warm recovery.
CHECKPOINT_LOAD_S = 210.0
# Cold recoveries of smaller jobs are shorter than their parts at 98,304 GPUs. One exponent for all parts
# but the communicator's fits the four published totals (200, 300, 600, 900 s) within a tenth.
GROWTH = 0.645

STALL_S = 180.0  # of all replicas, at one failure of FT-HSDP as published

# Training stands still while a checkpoint is taken. With half a minute, Daly's formula gives the 90 % that
# were published of 16,384 GPUs with 419 interruptions in 54 days (Llama 3).
CHECKPOINT_S = 30.0


def whole_restart_seconds(gpus: int, *, cold: bool) -> float:
    """Return how long a failure stops a synchronous job of ``gpus``. With ``cold``, it needs new hosts."""
    share, allocation_s = math.pow(gpus / LARGEST, GROWTH), COLD_ALLOCATION_S if cold else WARM_ALLOCATION_S
    return communicator_init_seconds(gpus) + share * (allocation_s + CHECKPOINT_LOAD_S + FIRST_STEP_S)


def synchronous_share(
    mtbf_seconds: float,
    recovery_seconds: float,
    checkpoint_seconds: float = CHECKPOINT_S,
    interval_seconds: float | None = None,
) -> float:
    """Return the effective training time of a job that goes back to its last checkpoint at every failure.

    It uses Daly's formula (Future Generation Computer Systems 22, 2006): failures come at random, also in a
    recovery or while a checkpoint is written, and what was computed since the last checkpoint is lost.

    checkpoint_seconds: how long training stands still while a checkpoint is written
    interval_seconds:   the training time between two checkpoints; None: the best interval
    """
    gap = mtbf_seconds
    interval = interval_seconds or best_interval(gap, checkpoint_seconds)
    most = 700.0  # of an exponent that a float can hold: beyond, nothing is trained
    if (recovery_seconds + interval + checkpoint_seconds) / gap > most:
        return 0.0
    spent = gap * math.exp(recovery_seconds / gap) * math.expm1((interval + checkpoint_seconds) / gap)
    return interval / spent


def best_interval(mtbf_seconds: float, checkpoint_seconds: float) -> float:
    """Return the seconds between checkpoints that maximise a synchronous job's effective training time.

    At the optimum the derivative of ``synchronous_share`` is 0, so x + exp(-x - c) = 1. Here x is the
    interval and c the checkpoint time, both divided by the MTBF. The left side grows with x, so bisection
    finds the root.
    """
    written, low, high = checkpoint_seconds / mtbf_seconds, 0.0, 1.0
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (low, middle) if middle + math.exp(-middle - written) > 1 else (middle, high)
    return max(high * mtbf_seconds, 1e-9)


def published_share(mtbf_seconds: float, recovery_seconds: float, replicas: int) -> float:
    """Return FT-HSDP's effective training time by its published model. In each recovery, all replicas stall
    for at most ``STALL_S``, and one replica is missing for the remaining time. For example, 12 replicas with
    a failure every 18 minutes and a 10-minute recovery, 3 minutes of it a stall, give (8 + 7 x 11/12) / 18.
    """
    stall = min(STALL_S, recovery_seconds)
    return max(0.0, 1.0 - (stall + (recovery_seconds - stall) / replicas) / mtbf_seconds)
