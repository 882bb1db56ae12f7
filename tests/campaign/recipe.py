"""Draws the model, optimizer, data, layout and settings of a training job."""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from typing import Any, Final

import msgspec

STEPS: Final = 14
EXPORTED: Final = "this rank exports the model"  # a line of the output
BATCH: Final = 2  # samples in a microbatch
EPOCHS: Final = 2
EPOCH_SAMPLES: Final = 53  # a prime, so that the last batch is short

MODELS: Final = ("mlp", "balanced", "clamped", "batch_norm", "counting", "tied", "frozen", "unused")
# Their gradients depend on how ranks share the weight of a microbatch, which one process cannot show.
NOT_LINEAR: Final = ("balanced", "clamped")
OPTIMIZERS: Final = ("adamw", "sgd", "from_one", "from_gradient", "counting", "masters", "two")
# Map-style data of which no sample comes twice in a job; then other map-style data; then the rest.
PLAIN_DATA: Final = ("loader", "shuffled", "workers", "mixture", "subset", "distributed")
MAP_DATA: Final = (
    *PLAIN_DATA,
    "epochs",
    "tokens",
    "list",
    "sampler",
    "batches",
    "weighted",
    "damaged",
    "ramp",
)
DATA: Final = (*MAP_DATA, "drawn", "sharded", "iterable", "bookmarked", "old_stream", "old_shards", "source")
REPEATING_DATA: Final = ("epochs", "drawn", "weighted")
LAYOUTS: Final = (*["single"] * 6, "fsdp", "copies", "tp", "pp", "shrink", "shrink_tp")
CLUSTERS: Final = (*["local", "gpu"] * 4, "warm", "nodes", "spare", "tcp", "etcd", "etcd", "torchrun", "none")
CHANGES: Final = ("unseeded", "new_settings", "new_rate")  # habits that show only in a second submission
SIMPLE: Final = ("phases", "own_gradients")  # habits that go with a plain model and optimizer
EARLY_ENDS: Final = ("early_stop", "break")
HABITS: Final = (
    "none",
    "average",
    "swap",
    "metrics",
    *EARLY_ENDS,
    *SIMPLE,
    *CHANGES,
    "edited_rate",
    "unsaved",
)
SUMS: Final = ("ring", "ring", "ring", "ring", "nccl", "ftar", "ftar", "ftar_in_python")
# Triton's interpreter must be chosen before torch is imported, so it needs the cluster ``warm``.
INTERPRETED: Final = "ftar_interpreted"
SCHEDULES: Final = ("constant", "function", "scheduler")
NUMERICS: Final = (*["exact"] * 3, "dropout", "bfloat16", "noise", "all")
CHOICES: Final = {
    "model": MODELS,
    "optimizer": OPTIMIZERS,
    "data": DATA,
    "layout": LAYOUTS,
    "cluster": CLUSTERS,
    "habit": HABITS,
    "schedule": SCHEDULES,
    "sums": (*SUMS, INTERPRETED),
    "numerics": NUMERICS,
}
CONFIGS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"catch_up": {"mode": "zeros"}},
    {"gradient_retention": "none"},
    {"gradient_retention": "host"},
    {"checksum_every": 2},
    {"milestone_every": 6},
    {"compare_every": 2},
    {"recompute_every": 3},
    {"duplicate_every": 3},
    {"not_finite": "exclude"},
    {"lr_scaling": "linear"},
    {"checkpoints_kept": 2},
)

# With small chunks a round of FTAR uses each slot several times.
FTAR_CONFIGS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"ftar": {"chunk_bytes": 64, "slots": 1}},
    {"ftar": {"chunk_bytes": 64, "slots": 2}, "catch_up": {"mode": "zeros"}},
)


class Recipe(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One training job. ``parts.py`` builds its model, optimizer and data.

    layout:  of a replica; all but ``single`` have two ranks
    cluster: ``local`` is a plain launch, and ``gpu`` one on mock GPUs. ``nodes`` has a node for each rank,
             and ``spare`` one more. ``tcp`` and ``etcd`` are other stores, ``torchrun`` is another launcher,
             and with ``none`` the script runs alone. With ``warm`` the launcher starts ranks in its own way,
             which costs an import of torch; otherwise they are forks of the test's server
    habit:   ``average`` keeps averaged weights, and ``swap`` also evaluates with them in ``job.pause()``;
             ``unseeded`` initialises differently after a restart; ``new_settings`` and ``new_rate`` are
             changed for the second submission; ``edited_rate`` for one replica's restart; ``metrics``
             logs and shares values, ``phases`` first trains only the head, and ``early_stop`` ends the job;
             with ``break`` all replicas leave their loops; ``own_gradients`` hands its gradients to a ``Job``
             and ``unsaved`` has state that a restart resets (``unsaved.py``)
    hasty:   its timeouts are short enough for a test to wait for them
    numerics: ``dropout``, autocast to ``bfloat16``, ``noise`` in the last bits of every kernel's result, or
             ``all`` three. On mock GPUs, ``bfloat16`` is the weights' type. The plain loop can repeat only an
             ``exact`` job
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
    sums: str = "ring"
    hasty: bool = False
    offload: bool = False
    audit: bool = False
    numerics: str = "exact"
    config: dict[str, Any] = {}

    def __post_init__(self) -> None:
        for name, choices in CHOICES.items():
            if (value := getattr(self, name)) not in choices:
                raise ValueError(f"{name} is {value!r}: choose one of {', '.join(dict.fromkeys(choices))}")

    @property
    def ranks(self) -> int:
        return 1 if self.layout == "single" else 2

    @property
    def shrinks(self) -> bool:
        return self.layout.startswith("shrink")

    @property
    def has_nodes(self) -> bool:
        return self.cluster in ("nodes", "spare")

    def has(self, numerics: str) -> bool:
        return self.numerics in (numerics, "all")

    def as_json(self) -> str:
        return msgspec.json.encode(self).decode()


class ObservedStep(msgspec.Struct):
    """What the plain loop needs to repeat a step. ``batches`` has the digests of the samples."""

    batches: list[list[int]]
    replicas: int
    submission: int


class _Decks:
    """Draws from one shuffled deck for each choice, so that even a short campaign has nearly every value."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._decks: dict[str, list[Any]] = {}

    def draw(
        self, name: str, values: Sequence[Any], only: Collection[Any] = (), but: Collection[Any] = ()
    ) -> Any:
        """Return the next of ``values`` that is in ``only``, if that is given, and not in ``but``."""
        deck = self._decks.setdefault(name, [])
        while True:
            for index, value in enumerate(deck):
                if value not in but and (not only or value in only):
                    return deck.pop(index)
            deck += self._random.sample(list(values), len(values))


def draw_recipes(count: int, seed: int, clusters: Sequence[str] = CLUSTERS) -> list[Recipe]:
    """Draw jobs that the Trainer's manual allows. A longer campaign begins with those of a shorter one."""
    decks = _Decks(seed)
    of_numerics = _Decks(-1 - seed)
    return [_with_numerics(_draw(decks, clusters), of_numerics) for _ in range(count)]


def _with_numerics(recipe: Recipe, decks: _Decks) -> Recipe:
    # These need equal bits from two computations: the two settings, and ranks that each train a copy.
    needs_equal_bits = recipe.config.keys() & {"recompute_every", "duplicate_every"} or "tp" in recipe.layout
    excluded = ["noise", "all"] if needs_equal_bits else []
    if recipe.data == "source":  # it seeds from the lineage, so a step that is trained again draws otherwise
        excluded += ["dropout", "all"]
    if recipe.model == "balanced":  # noise moves its router's gradient by more than two runs foretell
        excluded += ["all"]
    if recipe.cluster == "gpu":
        excluded += ["noise", "all"]
    return msgspec.structs.replace(recipe, numerics=decks.draw("numerics", NUMERICS, but=excluded))


def _draw(decks: _Decks, clusters: Sequence[str]) -> Recipe:
    draw = decks.draw
    cluster = draw("cluster", clusters)
    layouts = {
        "none": ["single"],
        "warm": ["single"],
        "torchrun": ["single", "fsdp", "copies"],
    }
    if cluster == "gpu":  # a deck of its own, since most GPU jobs have several ranks
        layout = draw("layout on GPUs", ("single", "fsdp", "copies"))
    else:
        layout = draw("layout", LAYOUTS, layouts.get(cluster, ()))
    shrinks = layout.startswith("shrink")
    split = shrinks or layout in ("tp", "pp")
    data = draw(
        "data", DATA, PLAIN_DATA * shrinks, ("epochs", "source", "damaged", "ramp") * (layout == "pp")
    )
    plain = split or data == "source"
    counts = (1,) if cluster == "none" else (2,) if shrinks or cluster not in ("local", "gpu") else ()
    # In one deck, the jobs that must have two replicas would take every two, and leave the others none.
    replicas = draw(f"replicas of {counts}", (1, 2, 2, 3), counts, (3,) * (layout != "single"))
    never = [*CHANGES, "edited_rate"] * (cluster in ("none", "torchrun", "warm"))
    never += ["edited_rate", "unsaved"] * (replicas == 1)
    never += ["own_gradients"] * (layout != "single" or data in ("epochs", "list", "damaged"))
    habit = "none" if plain else draw("habit", HABITS, but=never)
    is_even = layout == "single" and data not in ("ramp", "list")
    model = "mlp" if plain or habit in SIMPLE else draw("model", MODELS, but=NOT_LINEAR * (not is_even))
    optimizer = draw("optimizer", OPTIMIZERS, OPTIMIZERS[:2] * (split or habit in SIMPLE or cluster == "gpu"))
    usual = shrinks or cluster == "gpu"
    sums = "ring" if usual or replicas == 1 else draw("sums", SUMS)
    sums = INTERPRETED if cluster == "warm" else sums
    configs = (
        CONFIGS if sums == "ring" else FTAR_CONFIGS if sums in ("ftar", "ftar_in_python") else CONFIGS[:2]
    )
    config = {} if usual or habit == "unsaved" else draw(f"config of {sums}", configs)
    return Recipe(
        model=model,
        optimizer=optimizer,
        data=data,
        layout=layout,
        cluster=cluster,
        habit=habit,
        replicas=replicas,
        batch="constant" if data == "ramp" else draw("batch", ("elastic", "constant")),
        accumulation=1 if data in ("source", "list") else draw("accumulation", (1, 2)),
        schedule=draw("schedule", SCHEDULES),
        max_norm=draw("max_norm", (0.0, 0.5)),
        save_every=draw("save_every", (3, 4, 7)),
        sums=sums,
        hasty=replicas > 1
        and cluster == "local"
        and not shrinks
        and (sums != "ring" or draw("hasty", (False, True))),
        offload=optimizer == "adamw" and not shrinks and draw("offload", (False, True)),
        audit=draw("audit", (False, False, True)),
        config=config | ({"lr_scaling": "none"} if shrinks else {}),
    )
