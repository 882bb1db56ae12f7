"""Holds all that a job replaces in torch, where torch has no hook. This folder's README lists it.

Each replacement is a context manager, which puts the original back.
"""

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from importlib import import_module
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.distributed.checkpoint import FileSystemWriter
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grad

from .torch_internals import functional_collectives

CLIPPING: Final = ((clip_grad, "_clip_grads_with_norm_"), (nn.utils, "clip_grads_with_norm_"))
EVALUATION_STARTS: Final = (
    (torch.no_grad, "__enter__"),
    (torch.inference_mode, "__enter__"),
    (torch.set_grad_enabled, "__enter__"),
    (nn.Module, "eval"),
)
FUSED: Final = ("_fused_adam_", "_fused_adamw_")
GATHERS: Final = (
    *("allgather", "_allgather_base", "all_gather_single", "all_gather_single_autograd"),
    *("all_gather_tensor", "all_gather_tensor_autograd"),
)
_INHERITED: Final = object()
Wrap = Callable[[Any], object]  # returns a function that calls the given one


@contextmanager
def _replaced(owner: Any, **values: object) -> Iterator[None]:
    originals = {name: vars(owner).get(name, _INHERITED) for name in values}
    for name, value in values.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        # A loop that was left may be closed only during a later job, whose replacement must then stay.
        first = next(iter(values))
        for name, original in originals.items() if vars(owner).get(first) is values[first] else ():
            _restore(owner, name, original)


def _restore(owner: Any, name: str, original: object) -> None:
    if original is _INHERITED:
        delattr(owner, name)
    else:
        setattr(owner, name, original)


class _Wrappers:
    """Holds the wrappers around one attribute. They may end in any order, as the steps of two Trainers that
    take turns do. The outermost one refers to this object, so that the next can find it."""

    def __init__(self, owner: Any, name: str) -> None:
        self._owner, self._name = owner, name
        self._original, self._inner = vars(owner).get(name, _INHERITED), getattr(owner, name)
        self._wraps: list[Wrap] = []
        self._outermost: Any = None

    @classmethod
    def of(cls, owner: Any, name: str) -> _Wrappers:
        found: _Wrappers | None = getattr(vars(owner).get(name), "_fthsdp_wrappers", None)
        return found if found is not None and found._is_installed() else cls(owner, name)

    @contextmanager
    def with_one_more(self, wrap: Wrap) -> Iterator[None]:
        self._wraps.append(wrap)
        self._install()
        try:
            yield
        finally:
            self._wraps.remove(wrap)
            if self._is_installed():  # or the script has put its own replacement over ours
                self._install()

    def _is_installed(self) -> bool:
        return vars(self._owner).get(self._name) is self._outermost

    def _install(self) -> None:
        if self._wraps:
            self._outermost = functools.reduce(lambda inner, wrap: wrap(inner), self._wraps, self._inner)
            self._outermost._fthsdp_wrappers = self
            setattr(self._owner, self._name, self._outermost)
        else:
            self._outermost = None  # its cycle would keep a step's memory until a garbage collection
            _restore(self._owner, self._name, self._original)


@contextmanager
def _wrapped(places: Iterable[tuple[Any, str]], wrap: Wrap) -> Iterator[None]:
    with ExitStack() as stack:
        for owner, name in places:
            stack.enter_context(_Wrappers.of(owner, name).with_one_more(wrap))
        yield


def around_backward(context: Callable[[Any], AbstractContextManager[object]]) -> AbstractContextManager[None]:
    """Run each backward pass of the block inside ``context(root)``."""

    def wrap(backward: Callable[..., None]) -> Callable[..., None]:
        def announced(tensors: Any, *args: Any, **kwargs: Any) -> None:
            with context(tensors):
                backward(tensors, *args, **kwargs)

        return announced

    return _wrapped([(torch.autograd, "backward")], wrap)


def before_backward(callback: Callable[[Any], object]) -> AbstractContextManager[None]:
    """Call ``callback`` with the root of each backward pass inside the block."""
    return around_backward(lambda root: nullcontext(callback(root)))


def before_clipping(callback: Callable[[list[Tensor]], object]) -> AbstractContextManager[None]:
    """Call ``callback`` with the parameters whose gradients are about to be clipped by their norm."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def clip(parameters: Any, *args: Any, **kwargs: Any) -> None:
            listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
            callback(listed)
            original(listed, *args, **kwargs)

        return clip

    return _wrapped(CLIPPING, wrap)


def before_evaluation(callback: Callable[[], object]) -> AbstractContextManager[None]:
    """Call ``callback`` before this thread changes the gradient mode or calls a module's ``eval``."""
    return _wrapped(EVALUATION_STARTS, _calling_first(lambda *args, **kwargs: callback()))


def before_send(classes: Iterable[type], callback: Callable[[Any], object]) -> AbstractContextManager[None]:
    """Call ``callback`` with the process group of each ``send``, ``isend`` and ``batch_isend_irecv``, if it
    is of one of ``classes``."""

    def wrap(original: Callable[..., object]) -> Callable[..., object]:
        def send(group: Any, *args: Any, **kwargs: Any) -> object:
            callback(group)
            return original(group, *args, **kwargs)

        return send

    return _wrapped(((kind, "send") for kind in classes), wrap)


def _calling_first(callback: Callable[..., object]) -> Wrap:
    """Return a wrapper that gives its arguments to ``callback`` first, unless another thread calls it."""
    caller = os.getpid(), threading.get_ident()  # a loader's worker is a fork of this thread

    def wrap(original: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(original)
        def announced(*args: Any, **kwargs: Any) -> object:
            if not torch.compiler.is_compiling() and (os.getpid(), threading.get_ident()) == caller:
                callback(*args, **kwargs)
            return original(*args, **kwargs)

        return announced

    return wrap


@contextmanager
def before_saving(callback: Callable[[str], object]) -> Iterator[None]:
    """Call ``callback`` with each file or folder that torch or safetensors is about to save into."""

    def of_torch(file: Any) -> None:
        if isinstance(name := file if isinstance(file, str) else getattr(file, "name", None), str | PurePath):
            callback(str(name))

    watched: list[tuple[Any, str, Callable[..., object]]] = [
        (torch.serialization, "_open_zipfile_writer", of_torch),
        (FileSystemWriter, "__init__", lambda writer, path, *args, **more: callback(str(path))),
        (FileSystemWriter, "prepare_local_plan", lambda writer, plan: callback(str(writer.path))),
    ]
    if safetensors := sys.modules.get("safetensors.torch"):
        watched.append((safetensors, "serialize_file", lambda _, file, **more: callback(str(file))))
    with ExitStack() as stack:
        for owner, name, note in watched:
            stack.enter_context(_wrapped([(owner, name)], _calling_first(note)))
        yield


@contextmanager
def before_gather(callback: Callable[[Tensor, Any], object]) -> Iterator[None]:
    """Call ``callback`` with this rank's tensor and the process group of each all-gather but DTensor's."""

    def of_group(group: Any, output: Any, tensors: Any, *args: Any, **kwargs: Any) -> None:
        callback(tensors[0] if isinstance(tensors, list) else tensors, group)

    def functional(self: Tensor, gather_dim: int, group: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(group, ProcessGroup | DeviceMesh):  # DTensor gives a mesh with a dimension
            callback(self, group.get_group() if isinstance(group, DeviceMesh) else group)

    with ExitStack() as stack:
        for owner, note in ((ProcessGroup, of_group), (functional_collectives, functional)):
            places = [(owner, name) for name in GATHERS if hasattr(owner, name)]  # torch has renamed them
            stack.enter_context(_wrapped(places, _calling_first(note)))
        yield


def after_pipeline_loss(schedules: Any, callback: Callable[..., object]) -> AbstractContextManager[None]:
    """Call ``callback`` with each loss that a class of the module ``schedules`` trains, the function that
    has computed it, and that one's output and target."""

    def wrap(compute: Callable[..., Any]) -> Callable[..., Any]:
        def examined(schedule: Any, output: Any, target: Any, *args: Any, **kwargs: Any) -> Any:
            loss = compute(schedule, output, target, *args, **kwargs)
            if schedule._has_backward:
                callback(loss, lambda *given: compute(schedule, *given, *args, **kwargs), output, target)
            return loss

        return examined

    return _wrapped([(schedules._PipelineSchedule, "_compute_loss")], wrap)


def scaler_calls_refused(scaler: object, **refusals: Callable[..., object]) -> AbstractContextManager[None]:
    """Call ``refusals`` in place of the methods of ``scaler`` with these names. Its pickles lack them."""
    whole_state: Callable[[], Any] = scaler.__getstate__

    def state() -> dict[str, Any]:
        return {key: value for key, value in whole_state().items() if key not in (*refusals, "__getstate__")}

    return _replaced(scaler, **refusals, __getstate__=state)


def fsdp_sums_hooked(
    group: Any, post_backward: Callable[..., None], reduced: Callable[[Tensor], None]
) -> AbstractContextManager[None]:
    """Have a parameter group of FSDP sum its gradients without a divisor, and give them to ``reduced``."""
    return _replaced(
        group,
        post_backward=post_backward,
        _all_reduce_hook=reduced,
        gradient_divide_factor=1.0,
        force_sum_reduction_for_comms=True,
        # Its zeros have the wrong type beside accumulated gradients; ``post_backward`` does the same work.
        reduce_scatter_unused_params=False,
    )


@contextmanager
def graphs_cut_at(bucket_bytes: int) -> Iterator[None]:
    """Have ``torch.compile`` cut its graphs between buckets, as it does only within DDP's forward pass.
    Otherwise all gradients of a graph arrive at its end. The script must ask for it by name, since the
    splitter fails on some graphs, and ``optimize_ddp`` is True by default."""
    if import_module("torch._dynamo.config").optimize_ddp != "ddp_optimizer":
        yield
        return
    ddp = SimpleNamespace(bucket_bytes_cap=bucket_bytes)
    with (
        _replaced(nn.parallel.DistributedDataParallel, _active_ddp_module=ddp),
        # DDP's first bucket is small. That would shift all cuts, and each bucket would wait for two graphs.
        _replaced(torch.distributed, _DEFAULT_FIRST_BUCKET_BYTES=bucket_bytes),
    ):
        yield


def _on_shards(kernel: Callable[..., None]) -> Callable[..., None]:
    def shards(argument: Any) -> Any:
        if isinstance(argument, list | tuple):
            return [one._local_tensor if type(one) is DTensor else one for one in argument]
        return argument

    def run(params: Sequence[Any], grads: Sequence[Any], *more: Any, **options: Any) -> None:
        has_shards = not torch.compiler.is_compiling() and DTensor in map(type, params)
        if has_shards and all(map(_are_sharded_alike, params, grads)):
            kernel(shards(params), shards(grads), *map(shards, more), **options)
        else:
            kernel(params, grads, *more, **options)

    return run


def _are_sharded_alike(param: Tensor, grad: Tensor) -> bool:
    if isinstance(param, DTensor) and isinstance(grad, DTensor):
        return param._spec.placements == grad._spec.placements and param._spec.mesh is grad._spec.mesh
    return not isinstance(param, DTensor) and not isinstance(grad, DTensor)


_ON_SHARDS: Final = {name: _on_shards(getattr(torch, name)) for name in FUSED}
_ADAM: Final[Any] = import_module(torch.optim.Adam.__module__)
_FOREACH_ON_SHARDS: Final = _on_shards(_ADAM._multi_tensor_adam)


@contextmanager
def fused_on_shards() -> Iterator[None]:
    """Inside the block, pass the local shards of DTensors straight to Adam's fused and foreach kernels.

    The kernels are elementwise, so the bits are the same. This skips DTensor's dispatch for each list of
    tensors, which takes most of a step's host time. On the first call, that cost is quadratic in the list's
    length.
    """
    with _replaced(torch, **_ON_SHARDS), _replaced(_ADAM, _multi_tensor_adam=_FOREACH_ON_SHARDS):
        yield
