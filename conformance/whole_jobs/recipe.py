"""Describes the model, optimizer, data, layout and settings of a training job."""

import os
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

EXPORTED: Final = "this rank exports the model"  # a line of the output
BATCH: Final = 2  # samples in a microbatch
MANY_SAMPLES: Final = 4096  # so that no job begins a second epoch
RAMP: Final = {0: 1, 3: 2, 8: 3}

MODELS: Final = (
    "mlp",
    "balanced",
    "clamped",
    "batch_norm",
    "buffers",
    "unlisted",
    "tied",
    "frozen",
    "unused",
)
OPTIMIZERS: Final = (
    *("adamw", "sgd", "grouped", "from_one", "from_gradient", "counting", "masters", "two"),
    *("fused", "lookahead"),
)
# A DataLoader over map-style data has at most one of the samplers, and any of the other words. A stream too
# may have ``workers``, and most data may be ``augmented``.
SAMPLERS: Final = (
    *("shuffled", "generator", "subset", "distributed", "weighted", "reweighted", "unreplaced"),  # of torch
    *("sampler", "global", "private", "carrying", "batches", "split"),
)
MAP_DATA: Final = ("loader", *SAMPLERS, "workers", "mixture", "tokens", "damaged", "ramp", "repeated", "list")
SHARDS: Final = ("sharded", "uneven", "restarting", "bookmarked")
STREAMS: Final = (
    *("iterable", "split_stream", "stateful_stream", "old_stream"),
    *("global_stream", "private_stream"),
)
DATA: Final = (*MAP_DATA, *SHARDS, *STREAMS, "drawn", "source", "bytes", "augmented", "persistent")
LAYOUTS: Final = {  # the ranks of a replica, and how many of them have samples of their own
    "single": (1, 1),
    **dict.fromkeys(("fsdp", "copies", "shrink"), (2, 2)),
    **dict.fromkeys(("tp", "pp", "shrink_tp"), (2, 1)),
    "hsdp": (4, 4),
    "fsdp_tp": (4, 2),
}
CLUSTERS: Final = ("local", "gpu", "warm", "nodes", "spare", "etcd", "torchrun", "none")
EARLY_ENDS: Final = ("early_stop", "break")
HABITS: Final = (
    *("none", "state", "apart", "average", "brief_swap", "metrics", "shares", "before", "values_bytes"),
    *("scaler", "overflow", "cold", "small", "second_pass", "reads", "losses", "own_gradients", *EARLY_ENDS),
    *("unseeded", "new_settings", "new_rate", "new_batch", "new_object", "sent_back", "corrupted"),
    *("swap", "edited_rate", "unsaved"),  # of the campaign
)
CHOICES: Final = {
    "model": MODELS,
    "optimizer": OPTIMIZERS,
    "data": DATA,
    "layout": tuple(LAYOUTS),
    "cluster": CLUSTERS,
    "habit": HABITS,
    "schedule": ("constant", "function", "scheduler", "chained", "plateau", "one_cycle"),
    "sums": ("ring", "nccl", "ftar", "ftar_in_python", "ftar_interpreted"),
    "numerics": ("exact", "dropout", "bfloat16", "noise"),
}
SEVERAL_WORDS: Final = ("model", "data", "habit", "numerics")  # no two of these fields share a word


class Recipe(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One training job. ``parts.py``, ``data.py`` and ``state.py`` say what most of its words mean.

    layout:   of a replica
    cluster:  ``local`` is a plain launch on CPUs, and ``gpu`` one on GPUs or mock GPUs. Only the campaign has
              the others (``tests/jobs/campaign/cluster.py``)
    habit:    with ``brief_swap`` all replicas evaluate with the averaged weights in ``job.pause()``, in a few
              steps. ``metrics`` logs values, and ``shares`` shares some. ``losses`` has two named ones,
              ``overflow`` makes some gradients infinite, and ``cold`` has no warm-up. ``unseeded``
              initialises differently after a restart. ``new_settings``, ``new_rate`` and ``new_batch`` are
              changed for the second submission. ``early_stop`` ends the job, and with ``break`` all replicas
              leave their loops. ``own_gradients`` hands its gradients to a ``Job``. ``small`` keeps the
              thresholds of ``sizes.py`` as they are shipped. ``sent_back`` and ``corrupted`` choose faults
              (``faults.py``). ``second_pass`` sometimes runs backward twice, and ``reads`` fetches states by
              one-sided reads. Only the campaign has the others (``tests/jobs/campaign/script.py``)
    sums:     the all-reduce; ``ring`` stands for the default, which is FTAR on GPUs
    hasty:    its timeouts are short enough for a test to wait for them
    numerics: ``dropout``, autocast to ``bfloat16``, or ``noise`` in the last bits of every kernel's result.
              On GPUs, ``bfloat16`` is the weights' type
    steps:    its length, unless it has ``epochs``
    edits:    the fields that are changed for the second submission, for the third, and so on
    """

    model: str = "mlp"
    optimizer: str = "adamw"
    data: str = "loader"
    layout: str = "single"
    cluster: str = "local"
    habit: str = "none"
    replicas: int = 2
    batch: str = "constant"
    accumulation: int = 1
    schedule: str = "constant"
    max_norm: float = 0.0
    save_every: int = 4
    sums: str = "ring"
    hasty: bool = False
    offload: bool = False
    audit: bool = False
    numerics: str = "exact"
    steps: int = 14
    samples: int = MANY_SAMPLES
    epochs: int = 0
    first_weight: float = 0.7  # of a mixture
    config: dict[str, Any] = {}
    edits: tuple[dict[str, Any], ...] = ()

    def __post_init__(self) -> None:
        for name, choices in CHOICES.items():
            if not set(self.words(name)) <= set(choices):
                raise ValueError(f"{name} is {getattr(self, name)!r}: choose among {', '.join(choices)}")

    def words(self, field: str) -> list[str]:
        value: str = getattr(self, field)
        return value.split() if field in SEVERAL_WORDS else [value]

    def has(self, *words: str) -> bool:
        """Return whether the model, the data, the habits or the numerics have one of ``words``."""
        assert all(any(word in CHOICES[field] for field in SEVERAL_WORDS) for word in words), words
        return any(word in words for field in SEVERAL_WORDS for word in self.words(field))

    def at(self, submission: int) -> Recipe:
        """Return the job as it is in ``submission``."""
        changed = {name: value for edit in self.edits[:submission] for name, value in edit.items()}
        return msgspec.structs.replace(self, **changed)

    def without_workers(self) -> Recipe:
        words = (word for word in self.words("data") if word not in ("workers", "persistent"))
        return msgspec.structs.replace(self, data=" ".join(words))

    @property
    def ranks(self) -> int:
        return LAYOUTS[self.layout][0]

    @property
    def data_ranks(self) -> int:
        return LAYOUTS[self.layout][1]

    @property
    def shrinks(self) -> bool:
        return self.layout.startswith("shrink")

    def microbatches(self, step: int, submission: int) -> int:
        """Return how many microbatches a rank trains in ``step`` while no replica is away."""
        if self.has("ramp"):
            return RAMP[max(first for first in RAMP if first <= step)]
        return self.accumulation + (self.has("new_batch") and submission > 0)

    def as_json(self) -> str:
        return msgspec.json.encode(self).decode()


def present_submission() -> int:
    """Return how often the crash test has submitted this process's job before."""
    settings = os.environ.get("FTHSDP_CRASHTEST")
    return int(msgspec.json.decode(Path(settings).read_bytes())["submission"]) if settings else 0


class ObservedStep(NamedTuple):
    """What the plain loop needs to repeat a step. ``batches`` has the indices of the samples."""

    batches: list[list[int]]
    replicas: int
