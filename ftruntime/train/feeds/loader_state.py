"""Gives a DataLoader over a stream a ``state_dict``, if its dataset has one."""

import copy
import pickle
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec
from itertools import islice
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from ._generators import present_states, set_states
from .shards import is_from, with_dataset

_SNAPSHOT_EVERY: Final = 50  # batches; workers send their states to the rank, and these may be large
_OPTIONS: Final = (
    *("batch_size", "num_workers", "collate_fn", "pin_memory", "drop_last", "timeout", "worker_init_fn"),
    *("multiprocessing_context", "generator", "prefetch_factor", "persistent_workers"),
)


def resumable(loader: Any) -> Any:
    """Return an iterable over the batches of ``loader`` that has a ``state_dict``, or else ``loader``."""
    if not (isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset)):
        return loader
    if is_from(loader.dataset, "datasets"):
        from .datasets_state import with_exact_state

        loader = with_dataset(loader, with_exact_state(loader.dataset))
    if hasattr(loader, "state_dict") or type(loader).__iter__ is not DataLoader.__iter__:
        return loader
    if is_from(loader.dataset, "litdata", "streaming") or not loader.num_workers:
        return DatasetState(loader)
    if not (state_of(loader.dataset) and find_spec("torchdata")):
        return loader
    from torchdata.stateful_dataloader import StatefulDataLoader

    options = {name: getattr(loader, name) for name in _OPTIONS}
    if is_from(loader.dataset, "datasets"):
        options["worker_init_fn"] = partial(_save_generators, loader.worker_init_fn)
    return StatefulDataLoader(loader.dataset, snapshot_every_n_steps=_SNAPSHOT_EVERY, **options)


def state_of(loader: Any) -> bytes:
    """Return the pickled ``state_dict`` of ``loader``, or b"" if it has none that can save a seek."""
    try:
        state = loader.state_dict()
        is_useless = isinstance(getattr(loader, "dataset", None), IterableDataset) and _only_counts(state)
        return b"" if is_useless else pickle.dumps(state)
    except Exception:  # the plain loop may never call it, so it must not end the training
        return b""


def _only_counts(state: Any) -> bool:
    """Return whether torchdata would restore ``state`` by reading the epoch again, without any progress."""
    match state:
        case {"_snapshot": {"_worker_snapshots": workers}}:
            return all(map(_only_counts, workers.values()))
        case {"dataset_state": None, "fetcher_state": {"dataset_iter_state": None}}:
            return True
    return False


class DatasetState:
    """A DataLoader whose state is that of its dataset. The datasets of litdata and mosaicml-streaming compute
    their state from the number of samples that were read, so that works with workers too."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.loader = loader
        self.dataset: Any = loader.dataset
        self._batches = 0
        self._start = 0, 0  # of the next pass: the batches before it, and those that it must skip

    def __iter__(self) -> Iterator[Any]:
        (self._batches, skipped), self._start = self._start, (0, 0)
        return map(self._counted, islice(self.loader, skipped, None))

    def _counted(self, batch: Any) -> Any:
        self._batches += 1
        return batch

    def state_dict(self) -> tuple[Any, int, int]:
        size, workers = self.loader.batch_size or 1, self.loader.num_workers or 1
        skipped = self._batches % workers  # a new iterator begins with the first worker
        samples = (self._batches - skipped) * size
        arguments: tuple[int, ...] = ()
        if is_from(self.dataset, "litdata"):
            arguments = samples, workers, self.dataset.batch_size
        elif is_from(self.dataset, "streaming"):
            arguments = samples * self.dataset._parallel_rank_world.num_ranks, True
        return self.dataset.state_dict(*arguments), self._batches, skipped

    def load_state_dict(self, state: tuple[Any, int, int]) -> None:
        of_dataset, self._start = state[0], state[1:]
        if not is_from(self.dataset, "datasets", "streaming"):  # the script may use it again in each epoch
            self.dataset = copy.deepcopy(self.dataset)
            self.loader = with_dataset(self.loader, self.dataset)
        self.dataset.load_state_dict(of_dataset)


def _save_generators(worker_init_fn: Callable[[int], None], worker: int) -> None:
    """Add a worker's global generators to its dataset's state, for collators that mask at random."""
    worker_init_fn(worker)
    info: Any = get_worker_info()
    save, load = info.dataset.state_dict, info.dataset.load_state_dict

    def state_dict() -> dict[str, Any]:
        return {"dataset": save(), "generators": pickle.dumps(present_states())}

    def load_state_dict(state: dict[str, Any]) -> None:
        load(state["dataset"])
        set_states(pickle.loads(state["generators"]))

    vars(info.dataset).update(state_dict=state_dict, load_state_dict=load_state_dict)
