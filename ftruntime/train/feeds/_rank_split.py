"""Finds out whether a stream splits itself among the ranks of a replica, as it would under torchrun.

The rule needs no knowledge of the library: if the ranks' loaders give different rows, each loader is its
rank's share, and must not be split among the ranks again. ``for_rank`` mends what would defeat that rule.
"""

import secrets
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

from torch.utils.data import DataLoader

from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.replica_collectives import first_given, largest, of_first_rank

from ._epoch_marks import hash_of
from .content import fingerprint
from .shards import SHARDED, copy_of, is_from, is_hugging_face

_COMPARED_BATCHES: Final = 4  # different shares may begin alike, as with a file's header
_SAMPLED_BATCHES: Final = 128
_SAMPLED_ROWS: Final = 2048
_MAX_COMMON: Final = 0.05  # of the sampled rows; real data has some duplicates


def declared_parts(loader: DataLoader[Any]) -> int:
    """Return among how many ranks ``split_dataset_by_node`` or torchtitan has split ``loader``."""
    split = getattr(loader.dataset, "_distributed", None)
    return int(getattr(split, "world_size", getattr(loader, "dp_world_size", 1)))


def split_otherwise(parts: int) -> ConfigError:
    return ConfigError(
        f"the loader is already split over {parts} data-parallel ranks, which are not those of one replica: "
        f"leave the split out, or give {SHARDED}"
    )


def for_rank(loader: DataLoader[Any], part: int, ranks: int) -> tuple[DataLoader[Any], bool]:
    """Return a loader that data-parallel rank ``part`` of ``ranks`` can read at its own pace, and whether its
    library is known to split it. The script's loader stays as it is. Raises ConfigError."""
    if (parts := declared_parts(loader)) not in (1, ranks):
        raise split_otherwise(parts)
    is_known = parts > 1
    if is_hugging_face(loader.dataset):
        return loader, is_known
    copied: dict[int, Any] = {}
    own = copy_of(loader, copied)
    for one in copied.values():
        if _is_litdata_world(one):
            # Before there is a process group, litdata takes every rank for rank 0.
            one.num_nodes = one.num_nodes if one.world_size == ranks else 1
            one.world_size, one.global_rank = ranks, part
            loader, is_known = own, True
        elif is_from(one, "streaming") and hasattr(one, "_parallel_rank_world"):
            _detach_mosaic(one)
            loader, is_known = own, one._parallel_rank_world.num_ranks > 1
        elif is_from(one, "webdataset") and any(
            getattr(stage, "__name__", "") == "single_node_only" for stage in getattr(one, "pipeline", ())
        ):
            raise ConfigError(
                "WebDataset's default nodesplitter refuses several ranks, also under torchrun: give it "
                "nodesplitter=None or nodesplitter=webdataset.split_by_node"
            )
    return loader, is_known and ranks > 1


def reads_first_share(loader: Any) -> bool:
    """Return whether litdata gives ``loader`` only the rows of the first of several ranks."""
    dataset = getattr(loader, "dataset", loader)
    if not is_from(dataset, "litdata"):
        return False
    worlds = (getattr(one, "distributed_env", None) for one in getattr(dataset, "_datasets", [dataset]))
    return any(world and _is_litdata_world(world) and not world.global_rank for world in worlds)


def _is_litdata_world(one: Any) -> bool:
    return is_from(one, "litdata") and hasattr(one, "global_rank") and one.world_size > 1


def _detach_mosaic(dataset: Any) -> None:
    """Give a dataset of mosaicml-streaming its own epoch and barrier. The ranks of a host would wait for each
    other whenever one opens it, and they seek at different times. They still share the cache of files."""
    dataset._shm_prefix_int = prefix = secrets.randbits(60)
    dataset._unique_rank_world = type(dataset._unique_rank_world)(1, 1, 1, 0)
    dataset._next_epoch = type(dataset._next_epoch)(type(dataset._next_epoch.get()), f"{prefix}_next_epoch")
    barrier = dataset._shared_barrier
    dataset._shared_barrier = type(barrier)(barrier.filelock_path, f"{prefix}_barrier")
    del dataset._shared_barrier.lock  # it cannot be copied, and the library makes it again


def is_split(
    epoch: Iterator[Any], batch: int, part: int, is_known: bool, is_new: bool, reads_on: bool
) -> bool:
    """Return whether the ranks' loaders give different shares. ``epoch`` has this rank's first epoch.

    All ranks of the replica call it together. Raises ConfigError if the loaders differ, but have rows in
    common, as when each rank shuffles all of the data with its own seed. Only a new job samples the rows.
    Samples of large or packed data may have none in common all the same, so that job also warns.
    ``reads_on`` says that more batches are compared if the first are all alike, as padding or a header is.
    """
    batches = list(islice(epoch, _COMPARED_BATCHES))
    if reads_on and not largest(len(set(map(fingerprint, batches))) > 1):
        alike = fingerprint(batches[0])
        batches = [one for one in islice(epoch, _SAMPLED_BATCHES) if fingerprint(one) != alike] or batches
    start = fingerprint(batches)
    first_part, first_start, is_new = of_first_rank((part, start, is_new))
    if not (is_known or largest(start != first_start)):
        if is_new and len(set(map(fingerprint, batches))) == 1:
            _check_objects(batches[:_COMPARED_BATCHES])
        return False
    overlaps = start == first_start
    if is_new and not is_known:
        sample = chain(batches, islice(epoch, min(_SAMPLED_BATCHES, _SAMPLED_ROWS // batch)))
        rows = {fingerprint(row_of(content, index, batch)) for content in sample for index in range(batch)}
        overlaps = len(rows & of_first_rank(rows)) > _MAX_COMMON * len(rows)
    wrong = ""
    if part == first_part and start != first_start:
        wrong = "train the same samples, but their loaders give different batches"
    elif part != first_part and overlaps:
        wrong = "have rows in common, but their loaders do not both give all of the data in one order"
    if (other := first_given(wrong)) is not None:
        raise ConfigError(
            f"ranks 0 and {other.first} {other.value}: give every rank all of the data, with the same seed, "
            "or give each data-parallel rank its own rows"
        )
    if is_new and not is_known and not part:
        say(
            "the ranks' loaders begin with different rows, so the stream counts as split by rank: if each "
            "rank only shuffles all of it with its own seed, use one seed, or every rank will train every row"
        )
    return True


def _check_objects(batches: list[Any]) -> None:
    """Raise ConfigError if the ranks' batches differ within objects that ``fingerprint`` does not enter."""
    own = ""
    with suppress(Exception):  # a class may refuse to be pickled in any way
        own = hash_of(batches, None)
    if largest(own != of_first_rank(own)):
        raise ConfigError(
            f"the ranks' batches differ only inside objects ({type(batches[0]).__name__}), so their rows "
            f"cannot be compared: let the loader return a dict or a dataclass, or give {SHARDED}"
        )


def row_of(content: Any, index: int, batch: int) -> Any:
    """Return the values of row ``index`` in a collated batch. Those without one for each row stay whole."""
    if isinstance(content, Mapping):
        return {key: row_of(value, index, batch) for key, value in content.items()}
    if _has_rows(content, batch):
        return content[index]
    return (
        [row_of(value, index, batch) for value in content] if isinstance(content, list | tuple) else content
    )


def _has_rows(content: Any, batch: int) -> bool:
    if isinstance(content, list | tuple):
        return len(content) == batch and not any(_has_rows(value, batch) for value in content)
    return tuple(getattr(content, "shape", ()))[:1] == (batch,)
