"""Gives each virtual process its own state of torch, and stands in for gloo, whose sockets are native."""

import os
import pickle
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
import torch._dynamo  # optimizers import it at their first use
import torch.distributed as dist
import torch.distributed.checkpoint
from numpy.random.mtrand import get_bit_generator, set_bit_generator
from torch.distributed import c10d_logger, distributed_c10d
from torch.nn.utils import clip_grad

from .kernel import Process, Task, kernel
from .memory import memory
from .network import network
from .threads import part_of

PEER_IS_GONE: Final = "gloo: connection closed by peer (injected)"
TIMEOUT_S: Final = 1800.0  # gloo's default
LOOK_S: Final = 1.0  # at the network, while a partition holds a collective up
REDUCTIONS: Final = ((dist.ReduceOp.SUM, np.sum), (dist.ReduceOp.MAX, np.max), (dist.ReduceOp.MIN, np.min))


class _TorchState:
    """Exchanges the gradient mode, which each thread has, and the generators, which each process has."""

    def __init__(self) -> None:
        self._generators: dict[Process, tuple[torch.Tensor, Any, Any]] = {}
        self._owner: Process | None = None
        self._without_gradients: set[Task] = set()

    def load(self, task: Task) -> None:
        if not torch.is_grad_enabled():
            self._without_gradients.add(kernel.task)
            torch.set_grad_enabled(True)
        if task in self._without_gradients:
            self._without_gradients.remove(task)
            torch.set_grad_enabled(False)
        process = task.process
        if process is not self._owner and task is process.main and b"RANK" in process.environment:
            if self._owner is not None:
                states = torch.get_rng_state(), get_bit_generator(), random.getstate()
                self._generators[self._owner] = states
            if process in self._generators:
                of_torch, of_numpy, of_python = self._generators[process]
                torch.set_rng_state(of_torch)
                set_bit_generator(of_numpy)
                random.setstate(of_python)
            else:  # in a real process, these two begin with entropy
                set_bit_generator(np.random.MT19937(process.pid))
                random.seed(process.pid)
            self._owner = process


@dataclass
class _World:
    """The ranks that have met at one address, and the values that they have given to each collective."""

    members: dict[int, Process] = field(default_factory=dict)
    calls: Counter[tuple[int, object]] = field(default_factory=Counter)  # by rank and group
    values: dict[tuple[object, int], dict[int, bytes]] = field(default_factory=dict)
    waiters: list[Task] = field(default_factory=list)

    def wake(self) -> None:
        for task in self.waiters:
            task.wake()


_worlds: Final[dict[tuple[str, ...], _World]] = {}


def _rank(group: object = None) -> int:
    return int(os.environ.get("RANK", "0"))


def _size(group: object = None) -> int:
    return int(os.environ.get("WORLD_SIZE", "1"))


def _world() -> _World:
    meeting = tuple(os.environ.get(name, "") for name in ("MASTER_ADDR", "MASTER_PORT", "FTHSDP_LIFE"))
    world = _worlds.get(meeting) or _worlds.setdefault(meeting, _World())
    if _rank() not in world.members:
        world.members[_rank()] = kernel.process
        kernel.process.on_exit.append(world.wake)
    return world


def _gathered(own: object, group: object) -> list[Any]:
    """Return the value of every rank. Raises RuntimeError if one has ended, or after the timeout."""
    return _awaited(_given(own, group))


def _given(own: object, group: object) -> dict[int, bytes]:
    """Begin the next collective of ``group``, and return the place in which the ranks' values gather."""
    world, rank = _world(), _rank()
    world.calls[rank, group] += 1
    values = world.values.setdefault((group, world.calls[rank, group]), {})
    values[rank] = pickle.dumps(own)
    world.wake()
    return values


def _awaited(values: dict[int, bytes]) -> list[Any]:
    world, size, host = _world(), _size(), kernel.process.host

    def reachable() -> list[Process]:
        return [member for member in world.members.values() if network.connects(host, member.host)]

    deadline_s = kernel.now + TIMEOUT_S
    while not len(values) == len(reachable()) == size:
        if kernel.now > deadline_s or any(member.status is not None for member in reachable()):
            raise RuntimeError(PEER_IS_GONE)
        world.waiters.append(task := kernel.task)
        kernel.block(kernel.now + LOOK_S)
        world.waiters.remove(task)
    return [pickle.loads(values[each]) for each in range(size)]


def _new_group(*ranks: object, **options: object) -> str:
    world = _world()
    world.calls[_rank(), "new"] += 1
    return f"group {world.calls[_rank(), 'new']}"


@part_of(distributed_c10d.__name__)
def _destroy_process_group() -> None:
    """Wait for the other ranks, as NCCL does while they are in a collective."""
    with suppress(RuntimeError):
        _gathered(None, "destroy")


def _all_reduce(
    tensor: torch.Tensor, op: object = dist.ReduceOp.SUM, group: object = None, async_op: bool = False
) -> object:
    array = tensor.detach().numpy()
    reduce: Any = next(reduce for known, reduce in REDUCTIONS if op == known)
    values = _given(array, group)

    def wait() -> None:
        array[...] = reduce(_awaited(values), axis=0)

    if async_op:
        return SimpleNamespace(wait=wait, is_completed=lambda: len(values) == _size())
    wait()
    return None


def _broadcast(tensor: torch.Tensor, src: int = 0, group: object = None, group_src: int = 0) -> None:
    array = tensor.detach().numpy()
    array[...] = _gathered(array, group)[src or group_src]


def _all_gather_object(object_list: list[Any], obj: object, group: object = None) -> None:
    object_list[:] = _gathered(obj, group)


def _gather_object(obj: object, object_gather_list: list[Any] | None, dst: int, group: object) -> None:
    _all_gather_object(object_gather_list or [], obj, group)


def _broadcast_objects(object_list: list[Any], src: int = 0, group: object = None) -> None:
    object_list[:] = _gathered(object_list, group)[src]


def _scatter_objects(
    scatter_object_output_list: list[Any], scatter_object_input_list: object, src: int, group: object
) -> None:
    scatter_object_output_list[0] = _gathered(scatter_object_input_list, group)[src][_rank()]


def _buffered_save(obj: object, file: Any, save: Callable[..., None] = torch.save, **options: Any) -> None:
    """Write only after torch's native writer has returned, as pybind11 aborts if two threads wait in it."""
    writes: list[bytes] = []
    save(obj, SimpleNamespace(write=lambda data: writes.append(bytes(data)), flush=lambda: None), **options)
    for data in writes:
        file.write(memoryview(data))


def _defer_gradient_hooks() -> None:
    """Run the hooks of finished gradients in their order, but after autograd's engine has returned. They may
    block, and the engine keeps its state in the one real thread, which all virtual threads share."""
    register: Any = torch.Tensor.register_post_accumulate_grad_hook
    run_engine = torch.autograd.backward
    due: list[Callable[[], object]] = []

    def register_deferred(param: torch.Tensor, hook: Callable[[torch.Tensor], object]) -> object:
        return register(param, lambda param: due.append(partial(hook, param)))

    def backward(*arguments: Any, **options: Any) -> None:
        run_engine(*arguments, **options)
        hooks, due[:] = list(due), []
        for hook in hooks:
            hook()

    tensor: Any = torch.Tensor
    tensor.register_post_accumulate_grad_hook = register_deferred
    vars(torch.autograd).update(backward=backward)


def install() -> None:
    """Replace the collectives. A process with a WORLD_SIZE above 1 has its process group from the start."""
    vars(dist).update(
        is_initialized=lambda: _size() > 1,
        get_rank=_rank,
        get_world_size=_size,
        get_global_rank=lambda group, rank: rank,
        new_group=_new_group,
        destroy_process_group=_destroy_process_group,
        barrier=lambda group=None: _gathered(None, group),
        all_reduce=_all_reduce,
        broadcast=_broadcast,
        all_gather_object=_all_gather_object,
        gather_object=_gather_object,
        broadcast_object_list=_broadcast_objects,
        scatter_object_list=_scatter_objects,
    )
    vars(distributed_c10d).update(_get_object_coll_device=lambda group=None: "cpu")
    vars(torch).update(save=_buffered_save)
    vars(c10d_logger).update(_get_msg_dict=lambda *arguments, **named: {})
    _defer_gradient_hooks()
    # The Trainer's guards replace these while the loop's body runs.
    memory.add(
        (torch.autograd, "backward"),
        (clip_grad, "_clip_grads_with_norm_"),
        (torch.nn.utils, "clip_grads_with_norm_"),
        *((mode, "__enter__") for mode in (torch.no_grad, torch.inference_mode, torch.set_grad_enabled)),
        (torch.nn.Module, "eval"),
    )
    torch.manual_seed(0)
    np.random.seed(0)
    kernel.on_switch.append(_TorchState().load)
