"""Makes a plain PyTorch script and its port to the Trainer use the same data order and random seeds.

The Trainer shuffles in another order than torch's samplers, and it seeds each microbatch anew. For a
comparison, both scripts therefore read their data in order, and both seed from the content of each batch.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, dataloader

from .tensors import row_digests
from .training import wrap


def align_loaders() -> None:
    """Turn off shuffling in every DataLoader, and reseed the random generators from each batch it yields."""
    wrap(DataLoader, "__init__", _create_unshuffled)
    wrap(dataloader._BaseDataLoaderIter, "__next__", lambda fetch, iterator: _seeded(fetch(iterator)))


def align_trainer() -> None:
    """Patch the Trainer to reseed the random generators after each microbatch that it yields."""
    from ftruntime.train.loop.step import Step

    def iterate(batches: Callable[..., Iterator[Any]], step: Any) -> Iterator[Any]:
        return map(_seeded, batches(step))

    wrap(Step, "__iter__", iterate)


def _create_unshuffled(create: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    given = inspect.signature(create).bind(*args, **kwargs)
    sampler = given.arguments.get("sampler")
    given.arguments["shuffle"] = None
    if type(sampler) is RandomSampler and len(sampler) == len(sampler.data_source):
        given.arguments["sampler"] = None
    elif isinstance(sampler, DistributedSampler):
        sampler.shuffle = False
    create(*given.args, **given.kwargs)


def _seeded(batch: Any) -> Any:
    from ftruntime.train.state.seeds import seed_all

    device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
    seed_all(device, *row_digests(batch))
    return batch
