"""Holds an error of an update hook, such as a tracker's, so that the update ends and its state can be saved.

The rest of the failed call might have changed the state. But a hook must make the same change at all ranks,
and logs only at the main one. So the plain values of the state are put back, and the hook is called again as
at another rank. The error is held if that call returns. Otherwise it is raised, and the state is not saved.

    the error is also raised if               or else this would be wrong
    ----------------------------------------  ---------------------------------------------------------
    the failed call has written to a tensor   weights that are swapped for an evaluation
    the failed call has begun a collective    the other ranks would not take part a second time
    the second call changes a tensor          the first may have done so too, unseen, through ``.data``
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import torch
from torch import Tensor

from ftruntime.health.failure_record import is_debugger_quit, mark_hook_error
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.device_checksums import checksums_of
from ftruntime.train.model.replica_collectives import collectives_so_far, script_groups
from ftruntime.train.model.tensor_memory import bytes_of, inner_tensors, local
from ftruntime.train.update import Update, UpdateHook

from .plain_values import unpack
from .seeds import saved_random_state
from .state_sample import StateSampler
from .training_state import State

REPEATS: Final = 2  # a hook that closes its tracker when it is no longer at the main rank may fail once more


class _Look(NamedTuple):
    """Shows the state at one moment.

    versions:  of all tensors, with their addresses
    samples:   of the weights, since versions miss a write through ``.data``
    values:    the plain values of each object
    """

    versions: object
    samples: list[Tensor]
    values: list[bytes]
    collectives: int | None
    restore_draws: Callable[[], None]


class HookErrors:
    """Runs the hooks that may change ``state``, which lies on ``device``.

    may_hold:      whether the state could be kept after an error. Otherwise the hooks are not watched
    is_repeating:  whether a hook runs again after its error, and so is not at the main rank
    """

    def __init__(self, state: State, sampler: StateSampler, device: torch.device) -> None:
        self._state = state
        self._sampler = sampler
        self._device = device
        self._is_watched: dict[str, bool] = {}  # not if its first call writes to tensors, which saves time
        self._error: Exception | None = None
        self.may_hold = self.is_repeating = False

    def run(self, name: str, hook: UpdateHook, update: Update) -> None:
        """Call ``hook(update)``, and raise its error unless that can be held."""
        before = self._look() if self.may_hold and self._is_watched.get(name, True) else None
        try:
            hook(update)
        except Exception as error:
            mark_hook_error(error)
            is_final = isinstance(error, ConfigError) or is_debugger_quit(error)
            if before is None or is_final or not self._repeat(hook, update, before):
                raise
            if self._error is None:
                self._error = error
                say(f"{name} has failed, so the loop ends after step {update.step}: {error!r}")
        else:
            if before is not None and name not in self._is_watched:
                self._is_watched[name] = self._look().versions == before.versions

    def check(self) -> None:
        """Raise the error that is held, if any is. Call it between two updates."""
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to the model

    def _repeat(self, hook: UpdateHook, update: Update, before: _Look) -> bool:
        """Return whether a further call of ``hook`` has left the state that other replicas have."""
        elsewhere = update._replace(is_main=False)
        vars(elsewhere).update(vars(update))
        self.is_repeating = True
        try:
            for _ in range(REPEATS):
                with suppress(Exception):  # the first error is the one to report, also if the GPU has failed
                    if not self._put_back(before):
                        return False
                    checksums = self._checksums()
                    hook(elsewhere)
                    return self._checksums() == checksums
            return False
        finally:
            self.is_repeating = False

    def _put_back(self, before: _Look) -> bool:
        """Undo what a failed call has done since ``before``, and return whether that is possible."""
        now = self._look()
        if now.collectives is None or now.collectives != before.collectives:
            return False
        if now.versions != before.versions or not all(map(torch.equal, now.samples, before.samples)):
            return False
        self._state.accept_writes()  # an object is loaded with its tensors as they were last recorded
        for one, old, new in zip(self._state.objects, before.values, now.values, strict=True):
            if old != new:
                one.load(unpack(old))
        before.restore_draws()
        return True

    def _look(self) -> _Look:
        objects = [one.look() for one in self._state.objects]
        return _Look(
            versions=(self._state.versions(), self._sampler.present_addresses(), [v for _, v in objects]),
            samples=self._sampler.present(),
            values=[values for values, _ in objects],
            collectives=collectives_so_far(script_groups()),
            restore_draws=saved_random_state(self._device),
        )

    def _checksums(self) -> list[bytes]:
        self._state.accept_writes()
        tensors = [*self._state.live_tensors(), *(t for one in self._state.objects for t in one.originals)]
        shards = (local(inner) for tensor in tensors for _, inner in inner_tensors(tensor))
        dense = (shard._values() if shard.is_sparse else shard for shard in shards)
        return [checksums_of([bytes_of(shard.contiguous())]) for shard in dense if shard.numel()]
