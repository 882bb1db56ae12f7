"""Derives random seeds from what is trained, so that no replica has to save or send them (design 3.1)."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
import torch


def seed_all(device: torch.device, *key: int | str) -> None:
    """Seed the global generators of torch, NumPy and Python from ``key``."""
    seed = int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=7).digest(), "little")
    # Unlike ``torch.manual_seed``, these format no stack trace for absent devices.
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        torch.get_device_module(device).manual_seed(seed)
    np.random.seed(seed >> 24)  # not the bits that torch's Mersenne Twister takes
    random.seed(seed)


def saved_random_state(device: torch.device) -> Callable[[], None]:
    """Save the state of the global random generators, and return a function that restores it."""
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    of_host = torch.get_rng_state()
    of_device = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)

    def restore() -> None:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_host)
        if of_device is not None:
            torch.get_device_module(device).set_rng_state(of_device, device)

    return restore


@contextmanager
def random_state_kept(device: torch.device) -> Iterator[None]:
    """Restore the global random generators when the block ends."""
    restore = saved_random_state(device)
    try:
        yield
    finally:
        restore()
