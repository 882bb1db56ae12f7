"""Holds an error of an update hook, such as a tracker's, so that the update ends and its state can be saved.

The rest of that call is skipped, and might have changed the state. So an error is held only if what this
process has seen says otherwise. If not, it is raised at once, and the state is not saved.

    an error is held if                                      or else this would be wrong
    -------------------------------------------------------  ---------------------------------------------
    no call of the hook has written to a tensor              weights that are swapped for an evaluation
    each call has changed the same plain values, or none     a counter that is raised after the logging
    one call has returned                                    the same, in the first step after a restart
    a hook has changed each object of ``state=``             an average that is updated every 100 steps
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ftruntime.health.failure_record import is_debugger_quit, mark_hook_error
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.tensor_memory import local
from ftruntime.train.update import Update, UpdateHook

from .plain_values import unpack
from .state_sample import StateSampler, stride_of
from .training_state import State

Key = tuple[Any, ...]  # an object's name, and the keys that lead to one of its values


class _Look(NamedTuple):
    """Shows the state at one moment. Versions miss a write through ``.data``, which ``samples`` show."""

    versions: object
    objects: dict[str, tuple[bytes, object]]
    samples: list[Tensor]


@dataclass
class _History:
    """What the calls of one hook have done. ``differs`` is on the device, so that no step waits for it."""

    calls: int = 0
    is_unsafe: bool = False
    keys: frozenset[Key] = frozenset()
    differs: Tensor | None = None


class HookErrors:
    """Runs the hooks that may change ``state``, in which the script has the ``objects`` with these names.

    may_hold:  whether the state could be kept after an error. Otherwise the hooks are not watched
    """

    def __init__(self, state: State, sampler: StateSampler, objects: Collection[str]) -> None:
        self._state = state
        self._sampler = sampler
        self._unchanged = set(objects)  # by any hook
        self._histories: dict[str, _History] = {}
        self._error: Exception | None = None
        self.may_hold = False

    def run(self, name: str, hook: UpdateHook, update: Update) -> None:
        """Call ``hook(update)``, and raise its error unless that can be held."""
        history = self._histories.setdefault(name, _History())
        history.calls += 1
        is_watched = self.may_hold and not history.is_unsafe
        before = self._look(history) if is_watched else None
        try:
            hook(update)
        except Exception as error:
            mark_hook_error(error)
            if before is None or isinstance(error, ConfigError) or is_debugger_quit(error):
                raise
            self._compare(history, before)
            has_written = history.differs is not None and bool(history.differs)
            if history.calls == 1 or history.is_unsafe or has_written or self._unchanged:
                raise
            if self._error is None:
                self._error = error
                say(f"{name} has failed, so the loop ends after step {update.step}: {error!r}")
        else:
            if before is not None:
                self._compare(history, before)

    def check(self) -> None:
        """Raise the error that is held, if any is. Call it between two updates."""
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to the model

    def _look(self, history: _History) -> _Look:
        grads = self._state.gradients()
        versions = (
            self._state.versions(),
            self._sampler.present_addresses(),
            [(id(g), g._version) for g in grads],
        )
        samples = self._sampler.present()
        if history.calls.bit_count() == 1:  # gradients are new in each step, so their views take too long
            flat = [local(grad).flatten() for grad in grads if not grad.is_sparse]
            samples += [one[:: stride_of(len(one))].nan_to_num() for one in flat]
        return _Look(versions, {one.name: one.look() for one in self._state.objects}, samples)

    def _compare(self, history: _History, before: _Look) -> None:
        now = self._look(history)
        keys: set[Key] = set()
        history.is_unsafe |= now.versions != before.versions
        for name, (values, versions) in now.objects.items():
            old_values, old_versions = before.objects[name]
            if (values, versions) != (old_values, old_versions):
                self._unchanged.discard(name)
                history.is_unsafe |= versions != old_versions
                keys.update(_differences(unpack(old_values), unpack(values), (name,)))
        history.is_unsafe |= history.calls > 1 and keys != history.keys
        history.keys = frozenset(keys)
        for old, new in [] if history.is_unsafe else zip(before.samples, now.samples, strict=True):
            differs = torch.ne(old, new).any()
            history.differs = differs if history.differs is None else history.differs | differs


def _differences(old: Any, new: Any, key: Key) -> Iterator[Key]:
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old.keys() | new.keys():
            yield from _differences(old.get(name), new.get(name), (*key, name))
    elif repr(old) != repr(new):  # NaN does not equal itself
        yield key
