"""Gives each shard of a stream its own states of the global generators, as each rank of a plain loop has.

The states run on from ``make`` through the whole epoch, so a seed that the stream sets anywhere holds. Each
generator is kept apart from the others, since a stream may shuffle alike with one and augment with another.
"""

import enum
import pickle
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from ftruntime.data.order import random_bits

from .content import reseed


class Library(enum.IntFlag):
    """A set of global CPU generators. Jobs store these numbers."""

    TORCH = 1
    NUMPY = 2
    PYTHON = 4


NONE: Final = Library(0)
ALL: Final = Library.TORCH | Library.NUMPY | Library.PYTHON
Keys = tuple[int, ...]  # a number for each ``Library`` that stands for the state of its generator
States = tuple[Any, ...]  # one for each ``Library``


class Seeding(NamedTuple):
    """Says which generators are seeded by ``shard``. The others begin alike in all shards.

    own:    those that are seeded before and after the loader is made
    later:  those that are seeded from the second epoch on, since the stream may do so only in its first
    job:    the job's seed, from which all of them follow; 0 in a job that began with release 0.11 or earlier
    """

    shard: int = 0
    own: Library = NONE
    later: Library = NONE
    job: int = 0

    @property
    def key(self) -> tuple[int, ...]:
        return (self.job,) if self.job else ()

    def seed_own(self) -> None:
        for library in self.own:
            _seed(library, self.shard, *self.key)

    def seed_epoch(self, first: Keys, epoch: int) -> None:
        """Begin a later epoch from the keys with which the ``first`` began. If it went on from the epoch
        before, a restart would have to repeat all earlier draws."""
        for library, key in zip(Library, first, strict=True):
            _seed(library, key, epoch, self.shard if library in self.later else 0)


ALIKE: Final = Seeding()


def present_states() -> States:
    return torch.get_rng_state().numpy(), np.random.get_state(), random.getstate()


def set_states(states: States) -> None:
    torch.set_rng_state(torch.from_numpy(states[0]))
    of_numpy: Any = states[1]
    if type(of_numpy) is tuple:  # NumPy takes a list ten times as fast as its own array
        of_numpy = (of_numpy[0], of_numpy[1].tolist(), *of_numpy[2:])
    np.random.set_state(of_numpy)
    random.setstate(states[2])


def present_keys() -> Keys:
    """Return the next number of each global generator, without advancing it."""
    states = present_states()
    keys = int(torch.randint(1 << 62, (), device="cpu")), np.random.randint(1 << 62), random.getrandbits(62)
    set_states(states)
    return keys


def differing(one: Keys, other: Keys) -> Library:
    return Library(sum(library for library, a, b in zip(Library, one, other, strict=True) if a != b))


def _seed(library: Library, *key: int) -> None:
    seed = random_bits(library, *key)
    if library is Library.TORCH:
        torch.default_generator.manual_seed(seed)
    elif library is Library.NUMPY:
        np.random.seed(divmod(seed, 1 << 32))
    else:
        random.seed(seed)


class Generators:
    """Holds the states of one loader, and makes them the global ones while that loader runs."""

    def __init__(self, seeding: Seeding) -> None:
        self._seeding = seeding
        self._states = self._before = self._first = present_states()
        self._saved: tuple[States, States] | None = None

    @contextmanager
    def active(self) -> Iterator[None]:
        of_script = present_states()
        set_states(self._states)
        try:
            yield
        finally:
            self._states = present_states()
            set_states(of_script)

    @contextmanager
    def making(self) -> Iterator[None]:
        with self.active():
            reseed(*self._seeding.key)
            self._seeding.seed_own()
            yield
            # ``make`` may have seeded by the rank, which is the same in every replica.
            self._seeding._replace(shard=~self._seeding.shard).seed_own()
        self._first = self._states

    @contextmanager
    def beginning(self, epoch: int) -> Iterator[None]:
        self._states = self._first
        with self.active():
            if epoch:
                self._seeding.seed_epoch(present_keys(), epoch)
            yield

    @contextmanager
    def reading(self, epoch: int, offset: int) -> Iterator[None]:
        saved, self._saved = self._saved, None
        self._states = self._before = saved[0] if saved else self._states
        with self.active():
            yield
        if saved:  # a resumed ``__iter__`` may have seeded or drawn again, which one batch need not show
            self._states = saved[1]

    def first_of_torch(self) -> torch.Generator:
        """Return a copy of torch's generator at the start of the first epoch."""
        return torch.Generator().set_state(torch.from_numpy(self._first[0]))

    def dump(self) -> bytes:
        """Return the states before and after the latest batch."""
        return pickle.dumps((self._before, self._states))

    def load(self, dumped: bytes) -> None:
        """Read the next batch with the states that ``dump`` has returned for it."""
        self._saved = pickle.loads(dumped) if dumped else None


class SharedGenerators(Generators):
    """Seeds each batch alike in all shards, as a job that began with release 0.6 or earlier does."""

    @contextmanager
    def beginning(self, epoch: int) -> Iterator[None]:
        with self.active():
            reseed(epoch)
            yield

    @contextmanager
    def reading(self, epoch: int, offset: int) -> Iterator[None]:
        with self.active():
            reseed(epoch, offset)
            yield

    def dump(self) -> bytes:
        return b""
