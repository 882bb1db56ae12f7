"""Gives the script its global random generators back on every way out of a loop.

A loop seeds them for each microbatch. What the script draws afterwards must not depend on what this process
has trained, and a later Trainer must see the script's seed, not the last microbatch's.
"""

import threading
import weakref
from typing import Final

import torch

from ftruntime.protocol.description import SYSTEM_SEED
from ftruntime.train.state.seeds import saved_random_state

from .steps import Steps

_LOOP_SEEDS: Final = 1 << 56  # ``seed_all`` sets none above this, unlike a script with a hash or time_ns()
_BORROWER: Final = "_fthsdp_generators"  # an attribute of the thread, since simulated processes share modules


class ScriptGenerators:
    """Keeps the script's random state while the loop of one job runs."""

    _steps: weakref.ref[Steps] | None = None
    _outer: ScriptGenerators | None = None  # the borrower in whose loop this one runs

    def __init__(self, device: torch.device) -> None:
        last = _borrower()
        if last is not None and last._steps and (steps := last._steps()) and not steps.in_for_loop:
            last.give_back()  # a loop that calls next() itself is left unnoticed
        self._device = device
        self._restore = saved_random_state(device)

    def borrow(self, steps: weakref.ref[Steps] | None) -> None:
        """Note that the loop over ``steps`` runs."""
        if self._steps is None:
            self._outer = _borrower()
        self._steps = steps
        vars(threading.current_thread())[_BORROWER] = self

    def go_on(self) -> None:
        """Note that a loop goes on after a break, as with ``islice``. The script may have drawn since."""
        self._restore = saved_random_state(self._device)
        self.borrow(self._steps)

    def give_back(self, at_once: bool = False) -> None:
        """Restore the script's state. Unless the loop's end is noticed ``at_once``, the script may have gone
        on, so that this overwrites neither a newer seed of the script nor the state of a later loop."""
        is_borrower = _borrower() is self
        if at_once or (is_borrower and SYSTEM_SEED <= torch.initial_seed() < _LOOP_SEEDS):
            self._restore()
        if is_borrower:
            vars(threading.current_thread())[_BORROWER] = self._outer


def _borrower() -> ScriptGenerators | None:
    found: ScriptGenerators | None = vars(threading.current_thread()).get(_BORROWER)
    return found
