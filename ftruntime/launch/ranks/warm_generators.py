"""Reseeds random generators after a fork, so that each child draws its own numbers, as a new process does.

Libraries create generators on import. ``datasets`` draws the names of its cache files from one, so forks that
shared its state would read each other's files. A generator that its library has seeded is left alone, because
it is the same in every new process too.
"""

import contextlib
import gc
import random
import sys
from collections.abc import Iterator
from typing import Any

_unseeded: dict[int, Any] = {}  # by id: instances of random.Random, and NumPy's bit generators


@contextlib.contextmanager
def noting_generators() -> Iterator[None]:
    """Record for ``reseed`` the random generators that the operating system seeds within this context."""
    module: Any = random
    seed = random.Random.seed
    urandom = module._urandom
    entropies = set()

    def noting_seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
        _unseeded.pop(id(generator), None)
        if a is None:
            _unseeded[id(generator)] = generator
        seed(generator, a, version)

    def noting_urandom(size: int) -> Any:  # NumPy draws its entropy through random.SystemRandom
        content = urandom(size)
        entropies.add(int.from_bytes(content))
        return content

    module.Random.seed = noting_seed
    module._urandom = noting_urandom
    try:
        yield
    finally:
        module.Random.seed = seed
        module._urandom = urandom
    if entropies and (numpy_random := sys.modules.get("numpy.random")) is not None:
        for found in gc.get_objects():
            if issubclass(type(found), numpy_random.BitGenerator):
                entropy = getattr(found.seed_seq, "entropy", None)
                if isinstance(entropy, int) and entropy in entropies:
                    _unseeded[id(found)] = found


def reseed() -> None:
    """Reseed, after a fork, the global random generators of numpy and torch, and those that
    ``noting_generators`` recorded. Python's global generator reseeds itself."""
    for generator in _unseeded.values():
        if isinstance(generator, random.Random):
            generator.seed()
        else:
            generator.state = type(generator)().state
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.seed()
