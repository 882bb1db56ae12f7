"""Draws the model, optimizer, data, layout and settings of a training job."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

STEPS: Final = 14
BATCH: Final = 2  # samples in a microbatch
EPOCHS: Final = 2
EPOCH_SAMPLES: Final = 53  # a prime, so that the last batch is short

MODELS: Final = ("mlp", "balanced", "clamped", "batch_norm", "tied", "frozen")
# Their gradients depend on how ranks share the weight of a microbatch, which one process cannot show.
NOT_LINEAR: Final = ("balanced", "clamped")
OPTIMIZERS: Final = ("adamw", "sgd", "from_one", "from_gradient", "counting", "masters", "two")
DATA: Final = ("loader", "shuffled", "epochs", "workers", "tokens", "mixture", "drawn", "sharded", "source")
LAYOUTS: Final = ("single", "single", "single", "fsdp", "copies", "tp", "pp", "shrink")
CLUSTERS: Final = ("local", "local", "local", "nodes", "tcp", "etcd")
HABITS: Final = ("none", "average", "swap", "unseeded", "new_settings", "new_rate", "edited_rate")
SCHEDULES: Final = ("constant", "function", "scheduler")
CHOICES: Final = {
    "model": MODELS,
    "optimizer": OPTIMIZERS,
    "data": DATA,
    "layout": LAYOUTS,
    "cluster": CLUSTERS,
    "habit": HABITS,
    "schedule": SCHEDULES,
}
CONFIGS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"catch_up": {"mode": "zeros"}},
    {"gradient_retention": "none"},
    {"gradient_retention": "host"},
    {"ftar": {"sums": "nccl"}},
    {"compare_every": 2},
    {"recompute_every": 3},
    {"duplicate_every": 3},
    {"not_finite": "exclude"},
    {"lr_scaling": "linear"},
    {"checkpoints_kept": 2},
)


class Recipe(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One training job. ``parts.py`` builds its model, optimizer and data.

    layout:  of a replica; all but ``single`` have two ranks
    cluster: ``local`` is a plain launch; the others add nodes, a TCPStore or an etcd
    habit:   ``average`` keeps averaged weights, and ``swap`` also evaluates with them in ``job.pause()``;
             ``unseeded`` initialises differently after a restart; ``new_settings`` and ``new_rate`` are
             changed for the second submission; ``edited_rate`` for one replica's restart
    """

    model: str = "mlp"
    optimizer: str = "adamw"
    data: str = "loader"
    layout: str = "single"
    cluster: str = "local"
    habit: str = "none"
    replicas: int = 2
    batch: str = "elastic"
    accumulation: int = 1
    schedule: str = "constant"
    max_norm: float = 0.0
    save_every: int = 4
    offload: bool = False
    audit: bool = False
    config: dict[str, Any] = {}

    def __post_init__(self) -> None:
        for name, choices in CHOICES.items():
            if (value := getattr(self, name)) not in choices:
                raise ValueError(f"{name} is {value!r}: choose one of {', '.join(dict.fromkeys(choices))}")

    @property
    def ranks(self) -> int:
        return 1 if self.layout == "single" else 2

    def as_json(self) -> str:
        return msgspec.json.encode(self).decode()


class ObservedStep(msgspec.Struct):
    """What the plain loop needs to repeat a step. ``batches`` has the digests of the samples."""

    batches: list[list[int]]
    replicas: int
    submission: int


def draw_recipes(count: int, seed: int, clusters: Sequence[str] = CLUSTERS) -> list[Recipe]:
    """Draw jobs that the Trainer's manual allows. A longer campaign begins with those of a shorter one."""
    return [_draw(random.Random(f"{seed}/{number}").choice, clusters) for number in range(count)]


def _draw(choose: Callable[[Sequence[Any]], Any], clusters: Sequence[str]) -> Recipe:
    def choose_but(options: Sequence[str], *excluded: str) -> str:
        return str(choose([option for option in options if option not in excluded]))

    layout = choose(LAYOUTS)
    split = layout in ("tp", "pp", "shrink")
    needs_map = ("tokens", "drawn", "sharded", "source", "epochs")
    data = choose_but(DATA, *{"shrink": needs_map, "pp": ("epochs", "source")}.get(layout, ()))
    plain_model = split or data == "source"
    optimizer = choose(OPTIMIZERS[:2] if split else OPTIMIZERS)
    replicas = choose((1, 2, 2, 3) if layout == "single" else (2,) if layout == "shrink" else (1, 2, 2))
    habits = HABITS[:1] if plain_model else HABITS if replicas > 1 else HABITS[:-1]
    config = dict(choose(CONFIGS[:1] if layout == "shrink" else CONFIGS))
    return Recipe(
        model="mlp" if plain_model else choose_but(MODELS, *NOT_LINEAR * (layout != "single")),
        optimizer=optimizer,
        data=data,
        layout=layout,
        cluster=choose(clusters),
        habit=choose(habits),
        replicas=replicas,
        batch=choose(("elastic", "constant")),
        accumulation=1 if data == "source" else choose((1, 2)),
        schedule=choose(SCHEDULES),
        max_norm=choose((0.0, 0.5)),
        save_every=choose((3, 4, 7)),
        offload=optimizer == "adamw" and layout != "shrink" and choose((False, True)),
        audit=choose((False, False, True)),
        config=config | ({"lr_scaling": "none"} if layout == "shrink" else {}),
    )
