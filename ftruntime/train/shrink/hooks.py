"""Raises ConfigError if a ``before_update`` or ``after_update`` hook uses parameters in a replica that has
lost GPUs. There the optimizer updates separate copies, so the model's parameters are stale."""

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.torch_internals import tree_leaves
from ftruntime.train.update import Update, UpdateHook

Tensors = Callable[[], Iterable[Tensor]]


class _Watch(TorchFunctionMode):
    def __init__(self, name: str, forbidden: Tensors) -> None:
        self._name = name
        self._forbidden = forbidden
        self._touched = False

    @cached_property
    def _storages(self) -> set[int]:
        """The addresses of the forbidden tensors' storages. Storages are compared because a hook may hold a
        view, such as an entry of a state_dict."""
        return {local(tensor).untyped_storage().data_ptr() for tensor in self._forbidden()} - {0}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for value in tree_leaves((args, kwargs)):
            if isinstance(value, Tensor) and value.layout == torch.strided:
                self._touched |= (
                    isinstance(value, DTensor) or value.untyped_storage().data_ptr() in self._storages
                )
        self.check()
        return func(*args, **(kwargs or {}))

    def check(self) -> None:
        if self._touched:
            raise ConfigError(
                f"{self._name} uses parameters, gradients or the optimizer's state, which a shrunk replica "
                "keeps in other shards: let it use only the Update, buffers and state="
            )


def watched(name: str, hook: UpdateHook | None, forbidden: Tensors) -> UpdateHook | None:
    """Wrap ``hook`` so that it raises ConfigError before it uses one of the ``forbidden`` tensors."""
    if hook is None:
        return None

    def run(update: Update) -> None:
        watch = _Watch(name, forbidden)
        with watch:
            hook(update)
        watch.check()  # the hook may have caught the error

    return run
