"""One rank of ``gpu_step.py``, which runs on the stand-in for NVIDIA's driver."""

import ctypes
import json
import operator
import os
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from itertools import islice, pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer, replica_mesh
from ftruntime.driver import Driver
from ftruntime.train.model import bucket_groups
from ftruntime.train.model.accelerator import OnDevice
from ftruntime.train.model.tensor_memory import bytes_of
from ftruntime.train.state.totals import TotalsFormat, UsedFlags
from ftruntime.train.state.trainee import TorchTrainee

WIDTH, HIDDEN, TOKENS = 128, 352, 2048
SCALE = 64  # each parameter stands for so many, in buckets, collectives and the update: 0.41 G in 32 layers
KERNEL_S = 3e-6
LINK_BPS = 400e9
MEMORY_BPS = 2.7e12  # of an H100
FOREACH_BYTES, FUSED_BYTES = 80, 28  # that AdamW's kernels move for each parameter
WARM_STEPS = 17  # DDP times its first ten steps, and replicas compare their states after 16


class Row(NamedTuple):
    layout: str
    layers: int
    store_ms: int = 0
    reads_loss: bool = False
    replicas: int = 1
    fused: bool | None = None
    matmuls_s: float = 0.4  # of a step
    ranks: int = 2  # of all replicas


class Block(nn.Module):
    """Has the nine tensors of a Llama layer."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = (nn.Parameter(torch.ones(WIDTH)) for _ in range(2))
        self.q, self.k, self.v, self.o = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))
        self.gate, self.up = (nn.Linear(WIDTH, HIDDEN, bias=False) for _ in range(2))
        self.down = nn.Linear(HIDDEN, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        y = x * self.first
        x = x + self.o(self.q(y) * self.k(y) * self.v(y))
        y = x * self.second
        x = x + self.down(nn.functional.silu(self.gate(y)) * self.up(y))
        return x


class Cost(NamedTuple):
    """What one step takes: the device's time, a rank's CPU time, the part of it in compiled graphs, and
    counts of the stand-in."""

    step_s: float
    cpu_s: float
    graphs_s: float
    launches: float
    waits: float
    collectives: float


class Training:
    """Holds a model whose kernels take their time on the stand-in, and notes the cost of each update."""

    def __init__(self, row: Row, steps: int) -> None:
        self._row = row
        self._steps = WARM_STEPS + steps
        self._driver = ctypes.CDLL("libcuda.so.1")
        self._pace = (ctypes.c_double * 3).in_dll(self._driver, "stand_in_pace")
        self._usage = (ctypes.c_long * 3).in_dll(self._driver, "stand_in_usage")
        mesh = replica_mesh()
        self._model: nn.Module = nn.Sequential(*(Block() for _ in range(row.layers))).cuda()
        self._size = sum(param.numel() for param in self._model.parameters())
        if row.layout == "FSDP2":
            for module in (*self._model.children(), self._model):
                fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        self._optimizer = torch.optim.AdamW(self._model.parameters(), fused=row.fused)
        self._loader = DataLoader(TensorDataset(torch.ones(4096, WIDTH)))
        self._graphs_s = 0.0
        self._marks: list[tuple[Any, list[float]]] = []

    def _time_updates(self) -> None:
        """Give AdamW's kernels their time. A step hook would send the Trainer down another path."""
        module: Any = import_module("torch.optim.adam")
        own = set(map(id, self._model.parameters()))
        adam, tensors, updated = module.adam, len(own), 0
        update_s = (FUSED_BYTES if self._row.fused else FOREACH_BYTES) * SCALE * self._size / MEMORY_BPS

        def timed(params: list[Tensor], *more: Any, **options: Any) -> None:
            nonlocal updated
            adam(params, *more, **options)
            if not params or id(params[0]) not in own:  # the self-test of a replica has an optimizer too
                return
            self._driver.queue_kernel(None, ctypes.c_double(update_s * len(params) / tensors))
            updated += len(params)
            if updated % tensors == 0:
                self._updated()

        module.adam = timed

    def _updated(self) -> None:
        event = torch.cuda.Event(enable_timing=True)
        event.record()
        self._marks.append((event, [time.process_time(), self._graphs_s, *self._usage]))
        if len(self._marks) == WARM_STEPS - 2:
            flop_s = self._row.matmuls_s / (6 * self._size * TOKENS)
            self._pace[:] = KERNEL_S, flop_s, SCALE / LINK_BPS

    def _loss(self, x: Tensor, tokens: int = TOKENS) -> Tensor:
        output: Tensor = self._model(x.cuda(non_blocking=True).repeat(tokens, 1))
        return output.float().mean()

    def floor(self) -> None:
        """Run plain torch, but wait for the GPU before each update, as anything that commits a step must."""
        self.plain(waits=True)

    def plain(self, waits: bool = False) -> None:
        if self._row.layout == "DDP":
            options: dict[str, Any] = {"init_sync": False, "bucket_cap_mb": 25 / SCALE}
            self._model = nn.parallel.DistributedDataParallel(self._model, **options)
        self._time_updates()
        for (x,) in islice(self._loader, self._steps):
            loss = self._loss(x)
            loss.backward()
            nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
            if waits:
                torch.cuda.current_stream().synchronize()
            self._optimizer.step()
            self._optimizer.zero_grad()
            if len(self._marks) == 1 and isinstance(self._model, nn.parallel.DistributedDataParallel):
                with mock.patch.dict(os.environ, STAND_IN_VALUES="1"):  # their order passes through the GPU
                    self._model.reducer._rebuild_buckets()
            if self._row.reads_loss:
                loss.item()

    def trainer(self, tokens_of: Callable[[int], int] = lambda step: TOKENS) -> None:
        _fit_runtime_to_stand_in()
        job = Trainer(self._model, self._optimizer, self._loader, max_norm=1.0, save_last=False)
        if self._row.store_ms:
            _delay_store(job.driver, self._row.store_ms / 1e3)
        self._time_updates()
        for step in job.steps(until=self._steps):
            for (x,) in step:
                loss = self._loss(x, tokens_of(step.number))
                step.backward(loss)
                if self._row.reads_loss:
                    loss.item()
        assert job.last_update and job.last_update.replicas == self._row.replicas

    def both_launchers(self) -> None:
        """Launch compiled blocks with Inductor's launcher in even steps, and with Triton's in odd ones."""
        options: dict[str, Any] = {"deterministic": True, "triton.autotune_pointwise": False}
        for block in self._model.children():
            block.compile(dynamic=False, options=options | {"compile_threads": 1})

        def tokens_of(step: int) -> int:
            torch._inductor.config.use_static_cuda_launcher = step % 2 == 0
            return TOKENS + 16 * (step % 2)  # so that each has kernels of its own

        def timed(*given: Any) -> Any:
            began_s = time.thread_time()
            outputs = call(*given)
            self._graphs_s += time.thread_time() - began_s
            return outputs

        graph = import_module("torch._inductor.output_code").CompiledFxGraph
        call = graph.__call__
        with mock.patch.object(graph, "__call__", timed):
            self.trainer(tokens_of)

    def costs(self) -> list[Cost]:
        """Return the cost of each step from number ``WARM_STEPS`` on."""
        torch.cuda.synchronize()
        return [
            Cost(first.elapsed_time(second) / 1e3, *map(operator.sub, after, before))
            for (first, before), (second, after) in pairwise(self._marks[WARM_STEPS - 1 :])
        ]


def _fit_runtime_to_stand_in() -> None:
    """Scale the buckets down. And the device reads as zeros, so give the loss a weight, or no update runs."""
    bucket_groups.PLAIN_BYTES //= SCALE
    read = TotalsFormat.read

    def with_weight(*given: Any) -> Any:
        totals, changes = read(*given)
        return totals._replace(weight=2.0, samples=2.0), changes

    mock.patch.object(TotalsFormat, "read", with_weight).start()
    mock.patch.object(UsedFlags, "unused", lambda *given: set()).start()
    mock.patch.object(TorchTrainee, "scale", property(lambda _: 1.0, lambda _, scale: None)).start()


def _delay_store(driver: Driver, seconds: float) -> None:
    for kind, handler in driver.store.handlers.items():
        driver._handlers[kind] = partial(_later, driver, seconds, handler)


def _later(driver: Driver, seconds: float, handler: Callable[[Any], None], effect: object) -> None:
    driver.loop.after(seconds, partial(handler, effect))


def comparison_cost() -> tuple[int, float]:
    """Return the bytes of a Llama's state with AdamW, and the host's CPU seconds for its checksums."""
    width, hidden, layers = 1600, 4400, 32
    elements = [width] * 2 + [width * width] * 4 + [width * hidden] * 3
    place = OnDevice(torch.device("cuda", 0))
    parts = [place.take(4 * size) for one in elements * layers for size in (one, one, one, 1)]
    times_s = []
    for _ in range(7):
        began_s = time.thread_time()
        place.checksums(list(map(bytes_of, parts)), place.mark())
        times_s.append(time.thread_time() - began_s)
    return sum(map(len, parts)), median(times_s)


def run_rank(loop: Callable[[Training], None], row: Row, steps: int, results: Path) -> None:
    training = Training(row, steps)
    loop(training)
    costs = training.costs()
    if os.environ["LOCAL_RANK"] == "0":
        results.write_text(json.dumps(costs))
