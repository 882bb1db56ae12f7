"""Draws the model, optimizer, data, layout and settings of a training job."""

import random
from collections.abc import Collection, Sequence
from typing import Any, Final

import msgspec

from conformance.whole_jobs.recipe import (
    EARLY_ENDS,
    MANY_SAMPLES,
    MODELS,
    OPTIMIZERS,
    SHARDS,
    STREAMS,
    Recipe,
)

CHANGES: Final = ("unseeded", "new_settings", "new_rate", "new_batch")  # only a second submission shows them
SIMPLE: Final = ("losses", "own_gradients")  # habits that go with a plain model and optimizer
# Triton's interpreter must be chosen before torch is imported, so it needs the cluster ``warm``.
INTERPRETED: Final = "ftar_interpreted"
WITH_NODES: Final = ("nodes", "spare")  # clusters
EPOCHS: Final = 2
EPOCH_SAMPLES: Final = 53  # a prime, so that the last batch is short
# Their gradients depend on how ranks share the weight of a microbatch, which one process cannot show.
NOT_LINEAR: Final = ("balanced", "clamped")
# Their gradients depend on which samples share a microbatch. With ``bytes``, a rank's whole share is one.
BY_MICROBATCH: Final = ("unused", "batch_norm")
# Map-style data of which no sample comes twice in a job; then other map-style data; then the rest.
PLAIN_DATA: Final = ("loader", "shuffled", "workers", "mixture", "subset", "distributed")
DATA: Final = (
    *PLAIN_DATA,
    *("epochs", "tokens", "list", "sampler", "carrying", "batches", "split", "weighted", "damaged", "ramp"),
    *("repeated", "drawn", *SHARDS, *STREAMS, "source", "bytes"),
)
LAYOUTS: Final = (*["single"] * 6, "fsdp", "copies", "tp", "pp", "shrink", "shrink_tp")
CLUSTERS: Final = (*["local", "gpu"] * 4, "warm", "nodes", "spare", "etcd", "etcd", "torchrun", "none")
HABITS: Final = (
    *(
        "none",
        "average",
        "swap",
        "state metrics",
        "state before",
        "values_bytes",
        "scaler overflow",
        "overflow",
    ),
    *("cold", *EARLY_ENDS, *SIMPLE, *CHANGES[:3], "edited_rate", "unsaved"),
)
SUMS: Final = ("ring", "ring", "ring", "ring", "nccl", "ftar", "ftar", "ftar_in_python")
SCHEDULES: Final = ("constant", "function", "scheduler", "chained", "plateau", "one_cycle")
ALL_NUMERICS: Final = "dropout bfloat16 noise"
NUMERICS: Final = (*["exact"] * 3, "dropout", "bfloat16", "noise", ALL_NUMERICS)
CONFIGS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"catch_up": {"mode": "zeros"}},
    {"gradient_retention": "none"},
    {"gradient_retention": "host"},
    {"compare_every": 2},
    {"milestone_every": 6},
    {"compare_every": 1},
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
    excluded = ["noise", ALL_NUMERICS] if needs_equal_bits else []
    if recipe.model == "balanced":  # noise moves its router's gradient by more than two runs foretell
        excluded += [ALL_NUMERICS]
    if recipe.cluster == "gpu":
        excluded += ["noise", ALL_NUMERICS]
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
        "data",
        DATA,
        PLAIN_DATA * shrinks,
        ("epochs", "source", "bytes", "damaged", "ramp", "uneven", "split") * (layout == "pp"),
    )
    plain = split or data == "source"
    counts = (1,) if cluster == "none" else (2,) if shrinks or cluster not in ("local", "gpu") else ()
    # In one deck, the jobs that must have two replicas would take every two, and leave the others none.
    replicas = draw(f"replicas of {counts}", (1, 2, 2, 3), counts, (3,) * (layout != "single"))
    never = [*CHANGES, "edited_rate"] * (cluster in ("none", "torchrun", "warm"))
    never += ["edited_rate", "unsaved"] * (replicas == 1)
    never += ["own_gradients"] * (
        layout != "single" or data in ("epochs", "list", "damaged", "bytes", "uneven")
    )
    habit = "none" if plain else draw("habit", HABITS, but=never)
    is_even = layout == "single" and data not in ("ramp", "list", "uneven", "bytes")
    unfit = ("unlisted", *NOT_LINEAR * (not is_even or "scaler" in habit), *BY_MICROBATCH * (data == "bytes"))
    model = "mlp" if plain or habit in SIMPLE else draw("model", MODELS, but=unfit)
    optimizer = draw(
        "optimizer", OPTIMIZERS[:-2], OPTIMIZERS[:2] * (split or habit in SIMPLE or cluster == "gpu")
    )
    usual = shrinks or cluster == "gpu"
    sums = "ring" if usual or replicas == 1 else draw("sums", SUMS)
    sums = INTERPRETED if cluster == "warm" else sums
    configs = (
        CONFIGS if sums == "ring" else FTAR_CONFIGS if sums in ("ftar", "ftar_in_python") else CONFIGS[:2]
    )
    config = {} if usual or habit == "unsaved" else draw(f"config of {sums}", configs)
    if "overflow" in habit and config.get("not_finite"):  # an overflow is no replica's fault
        config = {}
    edits_rate = habit in ("new_rate", "edited_rate")
    schedules = (
        SCHEDULES[:3] if edits_rate or plain else () if optimizer in OPTIMIZERS[:3] else SCHEDULES[:-1]
    )
    return Recipe(
        model=model,
        optimizer=optimizer,
        data="shuffled" if data == "epochs" else data,
        epochs=EPOCHS * (data == "epochs"),
        samples=EPOCH_SAMPLES if data == "epochs" else MANY_SAMPLES,
        layout=layout,
        cluster=cluster,
        habit=habit,
        replicas=replicas,
        batch="constant" if data in ("ramp", "repeated") else draw("batch", ("elastic", "constant")),
        accumulation=1 if data in ("source", "bytes", "list") else draw("accumulation", (1, 2)),
        schedule=draw("schedule", SCHEDULES, schedules),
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
