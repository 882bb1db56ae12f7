"""Helpers that hash and measure batches of any nested structure, and seed the code that makes them."""

import dataclasses
import hashlib
import io
import pickle
import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice, pairwise
from types import ModuleType
from typing import Any, Final

import numpy as np
import torch
import xxhash

from ftruntime.data.order import random_bits
from ftruntime.train.state.seeds import random_state_kept

SAMPLING_S: Final = 0.5  # every start samples the data, so slow storage is asked for fewer samples
_PIECE_BYTES: Final = 1 << 19  # a copy of this size stays in the cache, and needs no new pages
_READS: Final = 32  # two generators that toss coins agree in so many about once in 10**10 jobs
_MOST_OBJECTS: Final = 2000
_MOST_ITEMS: Final = 32  # of one container, which may hold all samples


@contextmanager
def seeded(*key: int) -> Iterator[None]:
    """Seed the global CPU generators of torch, NumPy and Python from ``key``, and restore them afterwards."""
    with random_state_kept(torch.device("cpu")):
        reseed(*key)
        yield


def reseed(*key: int) -> None:
    """Seed the generators anew within ``seeded``, which is much quicker than entering that again."""
    seed = random_bits(*key)
    torch.default_generator.manual_seed(seed)
    np.random.seed(seed >> 32)
    random.seed(seed)


def fingerprint(content: Any) -> str:
    """Return a hash of the arrays, numbers and strings in ``content``. Of other objects, only the name of the
    type is hashed. Jobs store it, so it must never change."""
    digest = hashlib.blake2b(digest_size=8)
    for piece in _pieces(content):
        digest.update(piece)
    return digest.hexdigest()


def quick_fingerprint(content: Any) -> str:
    """Return another hash of what ``fingerprint`` covers, several times as fast, for those not stored."""
    digest = xxhash.xxh3_64()
    for piece in _pieces(content):
        digest.update(piece)
    return digest.hexdigest()


def _pieces(content: Any) -> Iterator[Any]:
    for leaf in leaves(content):
        if isinstance(leaf, torch.Tensor):
            yield from _tensor_pieces(leaf.detach().cpu().to_dense())
        elif isinstance(leaf, np.ndarray | np.generic) and not leaf.dtype.hasobject:
            yield leaf.tobytes()
        else:
            plain = isinstance(leaf, str | bytes | int | float | range)
            yield f"{leaf if plain else type(leaf).__name__!r},".encode()


def _tensor_pieces(tensor: torch.Tensor) -> Iterator[Any]:
    """Yield the bytes of the elements in order. A batch of images is too large to be copied whole."""
    if tensor.nbytes <= _PIECE_BYTES:
        yield tensor.flatten().clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy()
        return
    rows_at_once = _PIECE_BYTES * len(tensor) // tensor.nbytes
    for part in torch.split(tensor, rows_at_once) if rows_at_once else tensor.unbind():
        yield from _tensor_pieces(part)


def unpickled(content: bytes) -> Any:
    """Return ``pickle.loads(content)``, also if Megatron-Core has been imported. That makes each pickled
    tensor ask for a loader with ``weights_only=True``, which torch 2.16 refuses for the format of pickles."""
    return _Unpickler(io.BytesIO(content)).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = None if name == "safe_load_from_bytes" else super().find_class(module, name)  # it imports
        if getattr(found, "__name__", name) == "safe_load_from_bytes":  # also under the name of torch's own
            return lambda content: torch.load(io.BytesIO(content), weights_only=False)
        return found


def objects_near(roots: list[Any]) -> list[Any]:
    """Return ``roots``, their attributes and first items, theirs in turn, and the containers' lengths."""
    found = list(roots)
    for one in islice(found, _MOST_OBJECTS):  # the list grows, with the nearest objects first
        if type(one) in (list, tuple, dict):
            found += [len(one), *islice(one.values() if type(one) is dict else one, _MOST_ITEMS)]
        elif not isinstance(one, ModuleType):
            with suppress(AttributeError):
                found += [*object.__getattribute__(one, "__dict__").values()]
    return found


@seeded()
def sampled[Key](read: Callable[[Key], Any], keys: Iterable[Key]) -> dict[Key, str]:
    """Return a hash of the sample ``read(key)`` for each of ``keys``. It stops early when ``SAMPLING_S``
    seconds have passed, but always tries the first three keys.

    An unreadable sample is left out. If any sample differs between two reads, for example through an
    augmentation with its own generator, the result is empty: the other samples may have matched by chance.
    """
    found: dict[Key, str] = {}
    deadline_s = time.monotonic() + SAMPLING_S
    for count, key in enumerate(keys):
        if count > 2 and time.monotonic() > deadline_s:
            break
        with suppress(Exception):  # the step that trains it reports it
            if (first := _digest(partial(read, key))) != _digest(partial(read, key)):
                return {}
            found[key] = first
    return found


def own_draws(read: Callable[[], Any]) -> str:
    """Return a hash of many reads of one sample, or "" if so few differ that unequal generators could give
    the same."""
    with seeded(), suppress(Exception):  # the step that trains it reports it
        digests = [_digest(read) for _ in range(_READS)]
        if sum(one != other for one, other in pairwise(digests)) >= _READS // 2:
            return fingerprint(digests)
    return ""


def _digest(read: Callable[[], Any]) -> str:
    reseed()
    return fingerprint(list(map(_comparable, leaves(read()))))[:6]


def _comparable(leaf: Any) -> Any:
    """Return the value by which one field of a sample is compared: an image's pixels, an absolute path's
    file name (the data may be moved), and otherwise the field itself."""
    if isinstance(leaf, str) and leaf.startswith("/") and " " not in leaf:
        return leaf.rpartition("/")[2]
    is_image = hasattr(leaf, "tobytes") and not isinstance(leaf, np.ndarray | np.generic)
    return leaf.tobytes() if is_image else leaf


def rows(content: Any) -> int | None:
    """Return the length of the first array in ``content``, or None if it contains no array."""
    return next((shape[0] for shape in shapes(content) if shape), None)


def shapes(content: Any) -> list[list[int]]:
    """Return the shapes of the arrays in ``content``."""
    return [list(leaf.shape) for leaf in leaves(content) if isinstance(leaf, torch.Tensor | np.ndarray)]


def leaves(content: Any) -> Iterator[Any]:
    if isinstance(content, Mapping):
        content = [content[key] for key in sorted(content, key=str)]
    elif dataclasses.is_dataclass(content):
        content = [getattr(content, field.name) for field in dataclasses.fields(content)]
    if isinstance(content, list | tuple):
        for part in content:
            yield from leaves(part)
    else:
        yield content
