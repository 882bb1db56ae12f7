"""Adds the generators of a loader's workers to the state of their dataset, which seldom includes them."""

import pickle
from typing import Any, Final

from torch.utils.data import DataLoader, get_worker_info

from ._generators import NONE, Keys, Library, differing, present_keys, present_states, set_states
from .shards import is_from, with_dataset

_KEY: Final = "fthsdp_generators"
_WATCHED_BATCHES: Final = 8


def with_worker_draws(loader: Any) -> Any:
    """Return ``loader``, or a copy whose state has its workers' generators if torchdata collects it."""
    if not (isinstance(loader, DataLoader) and is_from(loader, "torchdata") and loader.num_workers):
        return loader
    if not all(hasattr(loader.dataset, name) for name in ("__iter__", "state_dict", "load_state_dict")):
        return loader
    draws, loader = _WorkerDraws(loader), with_dataset(loader, loader.dataset)
    loader.worker_init_fn, loader.collate_fn = draws.start, draws.collate
    return loader


class _WorkerDraws:
    """Runs in a worker. It saves only the generators that advance from batch to batch: one that shuffles at
    the start of a pass must do so again, with the same numbers, when the pass resumes."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._worker_init_fn = loader.worker_init_fn
        self._collate_fn = loader.collate_fn
        self._keys: list[Keys] = []  # after each of the first batches
        self._advancing = NONE

    def start(self, worker: int) -> None:
        if self._worker_init_fn is not None:
            self._worker_init_fn(worker)
        info: Any = get_worker_info()
        save, load = info.dataset.state_dict, info.dataset.load_state_dict
        vars(info.dataset).update(
            state_dict=lambda: self._added_to(save()),
            load_state_dict=lambda state: load(self._taken_from(state)),
        )

    def collate(self, samples: Any) -> Any:
        batch = self._collate_fn(samples)
        if len(self._keys) < _WATCHED_BATCHES:
            self._keys.append(present_keys())
            self._advancing |= differing(self._keys[0], self._keys[-1])
        return batch

    def _added_to(self, state: Any) -> Any:
        if not (self._advancing and isinstance(state, dict)):
            return state
        return state | {_KEY: pickle.dumps((int(self._advancing), present_states()))}

    def _taken_from(self, state: Any) -> Any:
        if not (isinstance(state, dict) and _KEY in state):
            return state
        state = dict(state)
        advancing, saved = pickle.loads(state.pop(_KEY))
        self._advancing = Library(advancing)
        pairs = zip(Library, saved, present_states(), strict=True)
        set_states(tuple(then if library in self._advancing else now for library, then, now in pairs))
        return state
