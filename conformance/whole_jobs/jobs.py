"""The whole jobs of the suite. ``.ci/full executed`` checks that they run the code that can change a model.

A job has one kind of data, so there are as many jobs as kinds, and the other features are spread over them. A
constant batch shows more, since each step must then equal the baseline run's, also in its random numbers.
A brief job has few faults, and covers what the others cannot have: other numbers of replicas and ranks, edits
between two submissions, and further kinds of data.
"""

from typing import Any, Final

from .faults import BRIEF_STEPS, SAVE_EVERY, STEPS
from .recipe import MANY_SAMPLES, Recipe

FEW: Final = 101  # samples; a prime, so that steps span epochs and the last batch is short
FEWER: Final = 37  # so that each fault of a brief job comes in another epoch
OUTAGE: Final = {"timeouts": {"chunk": 2.0}}  # a job with this timeout also loses its network
TAKEOVER: Final = {"max_stream_lag": 4}  # survivors soon train the streams of a replica that is away
USUAL: Final[dict[str, Any]] = {"save_every": SAVE_EVERY, "accumulation": 2, "samples": FEW}


def _job(data: str, batch: str, habit: str, **more: Any) -> Recipe:
    return Recipe(data=data, batch=batch, habit=habit, replicas=3, steps=STEPS, **USUAL | more)


def _brief(data: str, habit: str, **more: Any) -> Recipe:
    return Recipe(data=data, habit=habit, steps=BRIEF_STEPS, **{**USUAL, "samples": FEWER, **more})


JOBS: Final = {
    "epochs": _job(
        "shuffled workers",
        "elastic",
        "state metrics shares before",
        model="buffers unlisted tied clamped",
        schedule="chained",
        max_norm=0.5,
        epochs=5,
        audit=True,
        config={"lr_scaling": "linear", "compare_every": 2},
    ),
    "mixture": _job(
        "mixture tokens workers ramp",
        "constant",
        "metrics average",
        model="buffers unused balanced",
        optimizer="grouped",
        schedule="function",
        config={"catch_up": {"mode": "tap"}, "milestone_every": 12, "compare_every": 4},
        cluster="gpu",
    ),
    "scaler": _job(
        "carrying augmented",
        "constant",
        "state metrics shares scaler overflow before",
        model="buffers frozen unused",
        schedule="plateau",
        max_norm=0.5,
        offload=True,
        config=OUTAGE,
        cluster="gpu",
    ),
    "losses": _job(
        "weighted repeated augmented",
        "constant",
        "state metrics losses",
        optimizer="two",
        schedule="scheduler",
        sums="nccl",
        cluster="gpu",
    ),
    "stream": _job(
        "iterable workers augmented",
        "elastic",
        "state overflow new_settings",
        model="batch_norm",
        optimizer="masters",
        config={"divisor": "replicas", "max_skipped": 2, **TAKEOVER},
    ),
    "bookmarks": _job(
        "bookmarked augmented",
        "constant",
        "brief_swap metrics unseeded",
        model="buffers unlisted frozen",
        optimizer="counting",
        config={"gradient_retention": "none"},
        cluster="gpu",
    ),
    "bfloat16": _job(
        "drawn augmented",
        "constant",
        "metrics",
        optimizer="sgd",
        numerics="bfloat16",
        schedule="function",
        samples=MANY_SAMPLES,
        cluster="gpu",
    ),
    "source": _job(
        "source",
        "elastic",
        "values_bytes state",
        model="unused",
        optimizer="sgd",
        accumulation=1,
        max_norm=0.5,
        config={"ftar": {"wire_dtype": "bfloat16"}, "lr_scaling": "none", **TAKEOVER},
        samples=MANY_SAMPLES,
        cluster="gpu",
    ),
    "split_sampler": _job(
        "split augmented",
        "constant",
        "metrics average",
        model="buffers",
        layout="fsdp",
        accumulation=1,
        max_norm=0.5,
        epochs=5,
        cluster="gpu",
    ),
    "split_stream": _job(
        "split_stream",
        "elastic",
        "apart cold",
        model="unused",
        layout="copies",
        accumulation=1,
        config=TAKEOVER,
    ),
    "uneven_shards": _job(
        "uneven",
        "elastic",
        "state scaler overflow",
        model="buffers",
        optimizer="from_gradient",
        schedule="chained",
        audit=True,
        config={"streams": 4, **TAKEOVER},
    ),
    "damaged": _job(
        "sampler damaged augmented",
        "constant",
        "state metrics shares",
        model="buffers unused balanced clamped",
        optimizer="from_one",
        config={"not_finite": "exclude", "on_unreadable": "skip", "catch_up": {"mode": "zeros"}, **OUTAGE},
    ),
    "own_gradients": _job(
        "batches",
        "constant",
        "own_gradients apart",
        schedule="chained",
        config={"catch_up": {"window": 3}, "duplicate_every": 3},
    ),
    "bytes": _job(
        "bytes",
        "constant",
        "state metrics before small",
        model="unused",
        schedule="scheduler",
        accumulation=1,
        audit=True,
        config={"recompute_every": 3, "gradient_retention": "host"},
        samples=MANY_SAMPLES,
    ),
    "stateful_stream": _job(
        "stateful_stream augmented",
        "constant",
        "metrics average losses",
        schedule="one_cycle",
        accumulation=3,
        offload=True,
    ),
    "tensor_parallel": _job("restarting", "constant", "early_stop", layout="tp", max_norm=0.5),
    "pipeline": _job(
        "list", "elastic", "none", layout="pp", accumulation=1, config=TAKEOVER, samples=MANY_SAMPLES
    ),
    "edited": _job(
        "shuffled",
        "elastic",
        "state new_rate new_batch",
        model="buffers unlisted",
        schedule="scheduler",
        epochs=3,
    ),
    "shrinking": _job("distributed", "constant", "none", layout="shrink", max_norm=0.5),
    "alone": _brief(
        "global workers augmented",
        "apart metrics scaler overflow before",
        replicas=1,
        model="buffers unused tied",
        schedule="chained",
        max_norm=0.5,
    ),
    "alone_on_gpu": _brief(
        "generator augmented", "apart metrics", replicas=1, cluster="gpu", model="unused", max_norm=0.5
    ),
    "copies_on_gpus": _brief(
        "unreplaced",
        "before second_pass",
        replicas=1,
        layout="copies",
        cluster="gpu",
        model="buffers tied",
        max_norm=0.5,
    ),
    "private_stream": _brief("private_stream augmented", "metrics small", optimizer="lookahead"),
    "global_stream": _brief(
        "global_stream workers persistent augmented", "metrics second_pass", model="frozen"
    ),
    "stream_in_workers": _brief("stateful_stream workers augmented", "metrics", replicas=1, samples=FEW),
    "slow_seek": _brief("old_stream", "none", samples=MANY_SAMPLES, config={"ftar": {"slots": 1}}),
    "one_sided": _brief("loader", "state reads second_pass", model="unused", sums="ftar"),
    "sharded_losses": _brief("iterable", "losses", replicas=1, layout="fsdp", model="unused", max_norm=0.5),
    "curriculum": _brief("reweighted augmented", "apart metrics sent_back", schedule="scheduler"),
    "corrupted": _brief("tokens", "corrupted", replicas=3, config={"compare_every": 1}),
    "resharded": _brief(
        "shuffled",
        "state average",
        model="buffers frozen",
        optimizer="fused",
        layout="fsdp",
        max_norm=0.5,
        samples=FEW,
        epochs=3,
        edits=({"layout": "single", "replicas": 3}, {"layout": "fsdp", "replicas": 1}),
    ),
    "two_dimensions": _brief(
        "subset",
        "average",
        replicas=1,
        layout="hsdp",
        max_norm=0.5,
        edits=({"layout": "fsdp_tp", "accumulation": 4},),
    ),
    "remixed": _brief(
        "mixture",
        "none",
        edits=({"first_weight": 0.2, "replicas": 1}, {"first_weight": 0.5}),
    ),
    "more_replicas": _brief("bookmarked", "none", config={"streams": 4}, edits=({"replicas": 3},)),
    "thawed": _brief(
        "private",
        "state",
        model="frozen",
        schedule="function",
        edits=({"model": "mlp", "habit": "state new_object", "max_norm": 0.1},),
    ),
}
