"""The whole jobs of the suite. ``tests/campaign/test_features.py`` checks that they use every feature.

A job has one kind of data, so there are as many jobs as kinds, and the other features are spread over them. A
constant batch shows more, since each step must then equal the baseline run's, also in its random numbers.
"""

from __future__ import annotations

from typing import Any, Final

from .faults import SAVE_EVERY, STEPS
from .recipe import Recipe

FEW: Final = 101  # samples; a prime, so that steps span epochs and the last batch is short
OUTAGE: Final = {"timeouts": {"chunk": 2.0}}  # a job with this timeout also loses its network
TAKEOVER: Final = {"max_stream_lag": 4}  # survivors soon train the streams of a replica that is away


def _job(data: str, batch: str, habit: str, **more: Any) -> Recipe:
    usual: dict[str, Any] = {"steps": STEPS, "save_every": SAVE_EVERY, "accumulation": 2, "cluster": "gpu"}
    return Recipe(data=data, batch=batch, habit=habit, replicas=3, **usual | more)


JOBS: Final = {
    "epochs": _job(
        "shuffled workers",
        "elastic",
        "state metrics shares before",
        model="buffers unlisted tied clamped",
        schedule="chained",
        max_norm=0.5,
        samples=FEW,
        epochs=5,
        audit=True,
        config={"lr_scaling": "linear", "compare_every": 2},
    ),
    "mixture": _job(
        "mixture tokens workers ramp",
        "constant",
        "state metrics average",
        model="buffers unused balanced",
        optimizer="grouped",
        schedule="function",
        samples=FEW,
        config={"catch_up": {"mode": "tap"}, "milestone_every": 12},
    ),
    "scaler": _job(
        "carrying augmented",
        "constant",
        "state metrics shares scaler overflow before",
        model="buffers frozen unused",
        schedule="plateau",
        max_norm=0.5,
        offload=True,
        samples=FEW,
        config=OUTAGE,
    ),
    "losses": _job(
        "weighted repeated augmented",
        "constant",
        "state metrics losses",
        optimizer="two",
        schedule="scheduler",
        samples=FEW,
        sums="nccl",
    ),
    "stream": _job(
        "iterable workers augmented",
        "elastic",
        "state overflow new_settings",
        model="batch_norm",
        optimizer="masters",
        cluster="local",
        samples=FEW,
        config={"divisor": "replicas", "max_skipped": 2, **TAKEOVER},
    ),
    "bookmarks": _job(
        "bookmarked augmented",
        "constant",
        "brief_swap metrics unseeded",
        model="buffers unlisted frozen",
        optimizer="counting",
        samples=FEW,
        config={"gradient_retention": "none"},
    ),
    "bfloat16": _job(
        "drawn augmented", "constant", "metrics", optimizer="sgd", numerics="bfloat16", schedule="function"
    ),
    "source": _job(
        "source",
        "elastic",
        "values_bytes",
        optimizer="sgd",
        accumulation=1,
        max_norm=0.5,
        config={"ftar": {"wire_dtype": "bfloat16"}, "lr_scaling": "none", **TAKEOVER},
    ),
    "split_sampler": _job(
        "split augmented",
        "constant",
        "state metrics average",
        model="buffers",
        layout="fsdp",
        accumulation=1,
        max_norm=0.5,
        samples=FEW,
        epochs=5,
    ),
    "split_stream": _job(
        "split_stream",
        "elastic",
        "state cold",
        model="unused",
        layout="copies",
        cluster="local",
        accumulation=1,
        samples=FEW,
        config=TAKEOVER,
    ),
    "uneven_shards": _job(
        "uneven",
        "elastic",
        "state scaler overflow",
        model="buffers",
        optimizer="from_gradient",
        schedule="chained",
        cluster="local",
        samples=FEW,
        audit=True,
        config={"streams": 4, **TAKEOVER},
    ),
    "damaged": _job(
        "sampler damaged augmented",
        "constant",
        "state metrics shares",
        model="buffers unused balanced clamped",
        optimizer="from_one",
        cluster="local",
        samples=FEW,
        config={"not_finite": "exclude", "on_unreadable": "skip", "catch_up": {"mode": "zeros"}, **OUTAGE},
    ),
    "own_gradients": _job(
        "batches",
        "constant",
        "own_gradients state",
        schedule="chained",
        cluster="local",
        samples=FEW,
        config={"catch_up": {"window": 3}, "duplicate_every": 3},
    ),
    "bytes": _job(
        "bytes",
        "constant",
        "state metrics before",
        model="unused",
        schedule="scheduler",
        accumulation=1,
        cluster="local",
        audit=True,
        config={"recompute_every": 3, "gradient_retention": "host"},
    ),
    "stateful_stream": _job(
        "stateful_stream augmented",
        "constant",
        "metrics average losses",
        schedule="one_cycle",
        cluster="local",
        accumulation=3,
        samples=FEW,
        offload=True,
    ),
    "tensor_parallel": _job(
        "restarting", "constant", "state early_stop", layout="tp", cluster="local", max_norm=0.5, samples=FEW
    ),
    "pipeline": _job(
        "list", "elastic", "none", layout="pp", cluster="local", accumulation=1, config=TAKEOVER
    ),
    "edited": _job(
        "shuffled",
        "elastic",
        "state new_rate new_batch",
        model="buffers unlisted",
        schedule="scheduler",
        cluster="local",
        samples=FEW,
        epochs=3,
    ),
    "shrinking": _job(
        "distributed", "constant", "none", layout="shrink", cluster="local", max_norm=0.5, samples=FEW
    ),
}
