"""Finds a script's writes to gradients that version counters miss, such as those through ``.data``."""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError

WHOLE_ELEMENTS: Final = 1 << 14  # a gradient up to this size is not sampled
SAMPLE_STRIDE: Final = 251  # a prime below a large model's width, so that a sample meets each row
MOST_COMPILATIONS: Final = 4  # more than an evaluation's shapes cause, and fewer than torch's limit of 8


class StepChecks:
    """Holds the checks of one step until all its kernels are launched.

    reads_all:  whether this step reads all gradients. Few do, unless the model is small and on a CPU, because
                a GPU's host must then wait for the device
    """

    def __init__(self, reads_all: bool, on_cpu: bool) -> None:
        self.reads_all = reads_all
        self._on_cpu = on_cpu
        self._queued: list[tuple[Tensor, Callable[[int], ConfigError]]] = []

    @property
    def reads_samples(self) -> bool:
        """Whether this step reads a ``sample_of`` each gradient instead, as a CPU does in all other steps."""
        return self._on_cpu and not self.reads_all

    def refuse_if(self, changed: Tensor, error: Callable[[int], ConfigError]) -> None:
        """Queue a check: ``run`` raises ``error(i)`` for the first i where ``changed[i]`` is true."""
        self._queued.append((changed, error))
        if self._on_cpu:
            self.run()

    def run(self) -> None:
        """Run the queued checks, which waits for the device once. Raises ConfigError. A round that committed
        before this could apply gradients that the script has changed."""
        checks, self._queued = self._queued, []
        if checks and torch.cat([changed for changed, _ in checks]).any():
            for changed, error in checks:
                if True in (flags := changed.tolist()):
                    raise error(flags.index(True))


class FirstUse:
    """Calls a function just before the script first uses one of some gradients. A step that leaves them alone
    then needs no check, and any other can have a whole one.

    Until then the gradients have a subclass of their type. Python and torch look up an attribute for any use.
    Only the guard of a compiled function that takes a gradient does not, so it fails in every step. After
    ``MOST_COMPILATIONS`` behind a step's last loss, the callback is therefore called at once.
    """

    def __init__(self) -> None:
        self._subclasses: dict[type, type] = {}
        self._types: list[tuple[Tensor, type]] = []
        self._callback: Callable[[], object] | None = None
        self._is_last = False
        self._compilations = 0

    def watch(self, gradients: Iterable[Tensor], callback: Callable[[], object], is_last: bool) -> None:
        self.cancel()
        self._types, self._callback = [(gradient, type(gradient)) for gradient in gradients], callback
        for gradient, kind in self._types:
            gradient.__class__ = self._subclasses.get(kind) or self._subclass(kind)
        self._is_last = is_last
        if is_last and self._compilations >= MOST_COMPILATIONS:
            self.happen()

    def cancel(self) -> None:
        types, self._types, self._callback = self._types, [], None
        for gradient, kind in types:
            gradient.__class__ = kind

    def happen(self) -> None:
        callback = self._callback
        self.cancel()
        if torch.compiler.is_compiling():  # the compiler also inspects ``param.grad``
            self._compilations += self._is_last
        elif callback is not None:
            callback()

    def _subclass(self, kind: type) -> type:
        def look_up(gradient: Tensor, name: str) -> object:
            gradient.__class__ = kind
            self.happen()
            return getattr(gradient, name)

        self._subclasses[kind] = type(kind.__name__, (kind,), {"__slots__": (), "__getattribute__": look_up})
        return self._subclasses[kind]


class Checksums:
    """Finds out whether a step writes to gradients that autograd has finished, as a hook may."""

    def __init__(self, checks: StepChecks) -> None:
        self._checks = checks
        self._noted: dict[Tensor, Tensor | None] = {}
        self._writes: list[Tensor] = []  # whether any checksum had changed, for each comparison

    def note(self, params: Iterable[Tensor]) -> None:
        if self._checks.reads_all or self._checks.reads_samples:
            self._noted.update((param, self._checksum(param)) for param in params)

    def forget(self, param: Tensor) -> None:
        self._noted.pop(param, None)

    def forget_all(self) -> None:
        self._noted = {}

    def compare(self, params: Iterable[Tensor] | None = None) -> None:
        """Compare the noted checksums of ``params``, or all, with the present ones, and forget them."""
        chosen = list(self._noted) if params is None else params
        pairs = [(self._noted.pop(param), self._checksum(param)) for param in chosen]
        if any((before is None) != (now is None) for before, now in pairs):
            self._writes.append(torch.tensor(True, device="cpu"))
        elif both := [checksum for pair in pairs for checksum in pair if checksum is not None]:
            sums = torch.stack(both).nan_to_num(math.pi)  # not 0, by which a hook may replace all NaNs
            self._writes.append((sums[::2] != sums[1::2]).any())

    @contextmanager
    def own_write(self, params: Iterable[Tensor]) -> Iterator[None]:
        """Wrap a write of the runtime to the gradients of ``params``."""
        noted = [param for param in params if param in self._noted] if self._noted else []
        self.compare(noted)
        yield
        self.note(noted)

    def has_found_write(self) -> bool:
        """Return whether any comparison has found a change. This waits for the device if there was one."""
        return any(map(bool, self._writes))

    def _checksum(self, param: Tensor) -> Tensor | None:
        if param.grad is None:
            return None
        values = elements_of(param.grad).detach()
        return sum_of(sample_of(values) if self._checks.reads_samples else values)


def sum_of(values: Tensor) -> Tensor:
    """Return the sum of ``values``, which unlike their norm shows a change of sign or of one element."""
    if values.is_cpu and values.dtype == torch.bfloat16 and values.ndim > 1:
        values = values.sum(-1)  # a CPU would first convert all elements, which takes ten times as long
    return values.sum(dtype=torch.float32)


def elements_of(gradient: Tensor) -> Tensor:
    """Return the dense tensor that holds this rank's elements of ``gradient``, sharing its memory."""
    shard = gradient._local_tensor if isinstance(gradient, DTensor) else gradient
    return shard._values() if shard.is_sparse else shard


def sample_of(values: Tensor) -> Tensor:
    """Return a view of evenly spaced elements of ``values``, or all if they are few or not contiguous."""
    if values.numel() <= WHOLE_ELEMENTS or not values.is_contiguous():
        return values
    return values.view(-1)[::SAMPLE_STRIDE]
