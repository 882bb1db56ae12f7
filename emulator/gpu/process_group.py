"""The process group that a program gets for ``nccl`` or ``gloo`` on mock GPUs.

As with NCCL, an asynchronous collective has its own stream, and ``wait`` orders the current stream after it.
Unlike with NCCL, the host blocks in ``wait``, ``get_future`` and a synchronous collective until all ranks
have called it.
"""

import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed._functional_collectives import AsyncCollectiveTensor

from .collectives import Collective, store
from .exchange import POINT_TO_POINT, Absent, Exchange, Message, real_ranks
from .in_flight import InFlight
from .machine import Machine, PlainTorch, Unsupported, host_view, stream_key
from .places import program_place
from .refusals import check_for_nccl
from .streams import Action
from .timing import recording
from .timing import work as timing

Tensors: TypeAlias = list[Tensor]
Finish: TypeAlias = Callable[[timedelta | None], object]  # gets the timeout of a wait
_Group: Any = dist.ProcessGroup  # its stubs declare overloads that torch itself never calls
_Work: Any = dist.Work
OBJECT_SENDERS = ("broadcast_object_list", "scatter_object_list")
TIMED_AS = {"reduce": "broadcast", "gather": "all_gather", "scatter": "reduce_scatter"}


class Work(_Work):  # type: ignore[misc]
    """Represents a mock collective in progress. ``wait`` calls the callback ``finish`` to complete the
    collective, then makes the current stream wait for ``stream``, which is None for CPU tensors."""

    def __init__(self, stream: torch.Stream | None, outputs: Tensors) -> None:
        super().__init__()
        self.stream, self._outputs = stream, outputs
        self._event = None if stream is None else stream.record_event()
        self.finish: Finish = lambda timeout: None

    def wait(self, timeout: timedelta | None = None) -> bool:
        self.finish(timeout)
        if self.stream is not None and self._event is not None:
            torch.accelerator.current_stream(self.stream.device).wait_event(self._event)
        return True

    def is_completed(self) -> bool:
        self.finish(None)
        return self._event is None or self._event.query()

    def result(self) -> Tensors:
        return self._outputs

    def get_future(self) -> Any:
        self.finish(None)
        future: Any = torch.futures.Future(devices=[self.stream.device] if self.stream else None)
        stream: Any = self.stream
        with torch.cuda.stream(stream):
            future.set_result(self._outputs)
        return future


class MockGroup(_Group):  # type: ignore[misc]
    """A process group for mock GPUs. ``backends`` maps device types to the back ends that were asked for."""

    supports_splitting = supports_coalescing = False

    def __init__(self, machine: Machine, exchange: Exchange, rank: int, size: int) -> None:
        super().__init__(rank, size)
        self._machine, self.exchange, self._own, self._size = machine, exchange, rank, size
        self.backends = {"cuda": "nccl"}
        self._name = self._description = ""
        self._streams: dict[torch.device, torch.Stream] = {}
        self._senders: defaultdict[int, ThreadPoolExecutor] = defaultdict(partial(ThreadPoolExecutor, 1))
        self._receives: defaultdict[int, deque[Finish]] = defaultdict(deque)
        self._in_flight = InFlight()
        self._collectives = 0
        machine.in_flight.add(self._in_flight)

    # -- what torch asks of a group ------------------------------------------------------------

    def getBackendName(self) -> str:
        """Return "nccl" or "mock_gloo". Given "gloo", torch would treat this as a ``ProcessGroupGloo``."""
        return "nccl" if self.backends.get("cuda") == "nccl" else "mock_gloo"

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    _get_backend_name = getBackendName

    @property
    def _device_types(self) -> list[torch.device]:
        return [torch.device(kind) for kind in self.backends]

    def _get_backend(self, device: torch.device) -> MockGroup:
        return self

    def set_timeout(self, timeout: Any) -> None:
        self.exchange.timeout = timeout

    def _set_sequence_number_for_group(self) -> None:
        """Do nothing: the count of collectives begins at 0, as NCCL's does."""

    def _get_sequence_number_for_group(self) -> int:
        return self._collectives

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Do nothing: the group has been connected since it was made."""

    def abort(self) -> None:
        self.exchange.close()
        self._machine.in_flight.discard(self._in_flight)
        self._in_flight = InFlight()
        for stream in self._streams.values():  # NCCL's abort returns when its kernels have ended
            if not self._machine.capturing(stream_key(stream)):
                stream.synchronize()

    def shutdown(self) -> None:
        for sender in self._senders.values():
            sender.shutdown()
        self._in_flight.finish()

    # -- streams -------------------------------------------------------------------------------

    def _enqueue(
        self, call: str, inputs: Tensors, outputs: Tensors, opts: Any, timed: timing.Work | None = None
    ) -> tuple[Collective, Work]:
        inputs, outputs = ([_plain(tensor) for tensor in given] for given in (inputs, outputs))
        machine, tensors = self._machine, inputs + outputs
        device = tensors[0].device if tensors else torch.device("cpu")
        if tensors and device.type not in self.backends:
            raise RuntimeError(f"No backend type associated with device type {device.type}")
        self._collectives += 1
        gpu = ""
        if self.backends.get(device.type) == "nccl" and device.type == "cuda":
            with PlainTorch():
                check_for_nccl(call, tensors)
            gpu = machine.gpu_name(device.index)
        with machine.lock, PlainTorch():
            accesses = [machine.access(t) for t in inputs] + [machine.access(t, True) for t in outputs]
            stream = self._stream(device, getattr(opts, "asyncOp", True)) if device.type == "cuda" else None
            if stream is not None:
                name = call.partition("(")[0]
                if gpu and torch.autograd._profiler_enabled():
                    kind = name if timed is None else "send" if inputs else "recv"
                    torch.ops.mock_gpu.note_collective(f"nccl:{kind}", inputs or outputs)
                written = self._gathered_parts(inputs, outputs) if name == "all_gather" else outputs
                touched = accesses[: len(inputs)] + [machine.access(t, True) for t in written]
                machine.enqueue(
                    name, stream_key(stream), touched, timed or self._timed(name, inputs, outputs)
                )
                if gpu and self._size > 1 and self._name not in machine.communicators:
                    machine.communicators.add(self._name)
                    machine.set_limits()
                for access in accesses:
                    if access.block is not None and stream is self._streams.get(device):
                        machine.record_stream(access.block.address, stream_key(stream))
            views = [host_view(access.tensor) if access.has_values else None for access in accesses]
        own, results = views[: len(inputs)], views[len(inputs) :]
        collective = Collective(self.exchange, self._own, call, program_place(), own, results, gpu)
        return collective, Work(stream, outputs)

    def _gathered_parts(self, inputs: Tensors, outputs: Tensors) -> Tensors:
        """Return what an all-gather changes. In place, that excludes this rank's part, which another stream
        may read meanwhile, as a save does with Megatron's master weights in float32."""
        sizes = {own.data_ptr(): own.numel() for own in inputs}
        parts = []
        for output in outputs:
            size = output.numel() // self._size
            start = self._own * size
            if output.is_contiguous() and sizes.get(output.data_ptr() + start * output.itemsize) == size:
                flat = output.detach().view(-1)
                parts += [flat[:start], flat[start + size :]]
            elif sizes.get(output.data_ptr()) != output.numel():
                parts.append(output)
        return parts

    def _timed(self, name: str, inputs: Tensors, outputs: Tensors) -> timing.Work:
        """Describe a collective for the prediction of its time."""
        size = max(sum(tensor.nbytes for tensor in given) for given in (inputs, outputs))
        if self.backends["cuda"] != "nccl":  # gloo copies through the host
            return timing.Work(name, "host_copy", bytes=2 * size)
        group = f"{self._name} from {self.exchange.ranks[0]}"
        per_host = max(1, self._size // self._hosts)
        return timing.Work(
            name, TIMED_AS.get(name, name), 0, size, group=group, ranks=self._size, per_host=per_host
        )

    @cached_property
    def _hosts(self) -> int:
        return len({rank // self._machine.count for rank in self.exchange.ranks})

    def _timed_send(self, sender: int, receiver: int, tensors: Tensors) -> timing.Work:
        source, target = (self.exchange.ranks[member] for member in (sender, receiver))
        per_host = 2 if source // self._machine.count == target // self._machine.count else 1
        group = f"{self._name} from {source} to {target}"
        return timing.Work("send", "send", bytes=tensors[0].nbytes, group=group, ranks=2, per_host=per_host)

    def _stream(self, device: torch.device, asynchronous: bool) -> torch.Stream:
        current = torch.accelerator.current_stream(device)
        if not asynchronous:
            return current
        if device not in self._streams:
            self._streams[device] = torch.Stream(device)
        self._streams[device].wait_stream(current)
        return self._streams[device]

    def _carry_out(self, stream: torch.Stream | None, action: Action) -> None:
        if stream is not None:
            self._machine.run_blocking(stream_key(stream), action)
        else:
            _plainly(action)

    def _run(
        self, call: str, inputs: Tensors, outputs: Tensors, opts: Any, method: Callable[..., None], *args: Any
    ) -> Work:
        collective, work = self._enqueue(call, inputs, outputs, opts)
        action = partial(method, collective, *args)
        asynchronous = getattr(opts, "asyncOp", True) and len(self.exchange.weights) > 1
        if not asynchronous or self._machine.capture:
            self._in_flight.finish()
            self._carry_out(work.stream, action)
            return work
        views = collective.inputs + collective.outputs
        held = [tensor for tensor, view in zip(inputs + outputs, views, strict=True) if view is not None]

        def start() -> None:
            future = self._in_flight.start(partial(_plainly, action), [*held])
            work.finish = partial(self._in_flight.join, future, f"{call} at {collective.place}")

        self._carry_out(work.stream, start)
        return work

    # -- collectives ---------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors | Tensor, opts: Any = None) -> Work:
        tensors, op = [tensors] if isinstance(tensors, Tensor) else tensors, _op(opts)
        call = _call("all_reduce", tensors, op.op.name)
        return self._run(call, tensors, tensors, opts, Collective.all_reduce, op)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        call, outputs = _call("reduce", tensors, opts.rootRank), tensors if opts.rootRank == self._own else []
        return self._run(call, tensors, outputs, opts, Collective.all_reduce, _op(opts))

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:
        """Copy the root's tensors to all ranks. If the root has no process (it is folded), the nearest lower
        rank that has one sends its own tensors instead. This does not work for pickled objects, because only
        the root knows their size."""
        root, process_of = opts.rootRank, self.exchange.process_of
        if self._is_folded(root):
            # torch sends objects as plain tensors, so only the caller tells them apart.
            if any(frame.f_code.co_name in OBJECT_SENDERS for frame, _ in traceback.walk_stack(None)):
                self._unfold("a broadcast of objects", root)
            instead = "the data of a real rank stood for it; --unfold the sender if the program needs its own"
            self._machine.substitute("a broadcast from a folded rank", instead)
        inputs, outputs = (tensors, []) if process_of[root] == process_of[self._own] else ([], tensors)
        return self._run(
            _call("broadcast", tensors, root), inputs, outputs, opts, Collective.scatter, root, 0
        )

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        self._check_count("all_gather", len(outputs[0]), 1)
        return self._run(_call("all_gather", outputs[0][:1]), inputs, outputs[0], opts, Collective.gather)

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Work:
        call = _call("gather", inputs, opts.rootRank)
        return self._run(call, inputs, outputs[0] if outputs else [], opts, Collective.gather)

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any) -> Work:
        if self._is_folded(opts.rootRank):  # Only the root has the inputs, so no other rank can stand for it.
            with self._machine.lock, PlainTorch():
                has_values = self._machine.access(outputs[0]).has_values
            if has_values:
                self._unfold("a scatter", opts.rootRank)
        call, own = _call("scatter", outputs, opts.rootRank), inputs[0] if inputs else []
        return self._run(call, own, outputs, opts, Collective.scatter, opts.rootRank, self._own)

    def all_gather_single(self, output: Tensor, own: Tensor, opts: Any = None) -> Work:
        return self.all_gather_single_coalesced([output], [own], opts)

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        for output, own in zip(outputs, inputs, strict=True):
            self._check_count("all_gather", output.numel(), own.numel())
        return self._run(_call("all_gather", inputs), inputs, outputs, opts, Collective.gather_single)

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Work:
        self._check_count("reduce_scatter", len(inputs[0]), 1)
        call = _call("reduce_scatter", inputs[0])
        return self._run(call, inputs[0], outputs, opts, Collective.reduce_scatter, _op(opts))

    def reduce_scatter_single(self, output: Tensor, own: Tensor, opts: Any = None) -> Work:
        return self.reduce_scatter_single_coalesced([output], [own], opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        for output, own in zip(outputs, inputs, strict=True):
            self._check_count("reduce_scatter", own.numel(), output.numel())
        call = _call("reduce_scatter", inputs)
        return self._run(call, inputs, outputs, opts, Collective.reduce_scatter_single, _op(opts))

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        return self._run("all_to_all()", inputs, outputs, opts, Collective.all_to_all)

    def all_to_all_single(
        self, output: Tensor, own: Tensor, output_rows: list[int], rows: list[int], opts: Any = None
    ) -> Work:
        """Send ``rows[i]`` rows of ``own`` to rank i. If ``rows`` is empty, split ``own`` evenly."""
        rows = list(rows) or [len(own) // self._size] * self._size
        if sum(rows) != len(own) or len(rows) != self._size:
            raise ValueError(f"all_to_all: {rows} does not split {len(own)} rows over {self._size} ranks")
        return self._run(
            f"all_to_all({own.dtype})", [own], [output], opts, Collective.all_to_all_single, rows
        )

    _allgather_base, _reduce_scatter_base, alltoall_base = (
        all_gather_single,
        reduce_scatter_single,
        all_to_all_single,
    )
    # Before torch 2.13, functional collectives, and so DTensors, call these names.
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def barrier(self, opts: Any = None) -> Work:
        if "cpu" not in self.backends:
            self._machine.sync_stream(self._machine.backend.current_stream(-1))
        return self._run("barrier()", [], [], opts, Collective.gather)

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Wait for all ranks. As with gloo, ``timeout`` applies at rank 0. Only one late rank is named."""
        self._in_flight.finish()
        limit = (timeout if self._own == 0 else None) or self.exchange.timeout
        try:
            with PlainTorch():
                self.exchange.collect(Message("monitored_barrier()", program_place(), [[]]), timeout=limit)
        except Absent as error:
            late = f"{'Ranks' if wait_all_ranks else 'Rank'} {error.rank}"
            raise dist.DistBackendError(f"{late} failed to pass monitoredBarrier: {error}") from None

    def _is_folded(self, member: int) -> bool:
        return not real_ranks([self.exchange.ranks[member]])

    def _unfold(self, what: str, root: int) -> None:
        """Have the dry run start again with a process for ``root``, or else raise Unsupported."""
        rank = self.exchange.ranks[root]
        self._machine.on_folded_peer([rank])
        raise Unsupported(f"{what} from the folded rank {rank}", f"add --unfold {rank}")

    def _check_count(self, name: str, whole: int, part: int) -> None:
        if whole != part * self._size:
            raise ValueError(
                f"{name}: a size of {whole} is not {part} for each of the group's {self._size} ranks"
            )

    # -- point to point ------------------------------------------------------------------------

    def send(self, tensors: Tensors, peer: int, tag: int = 0) -> Work:
        """Send a tensor without waiting for the receiver. Tags are ignored, as by NCCL."""
        process = self.exchange.peer(peer, self._machine.on_folded_peer)
        timed = self._timed_send(self._own, peer, tensors)
        own, work = self._enqueue(_call("send/recv", tensors), tensors, [], None, timed)

        def send() -> None:
            message = own.message(own.inputs[:1])
            self._senders[process].submit(self.exchange.send, process, message, POINT_TO_POINT)

        self._carry_out(work.stream, send)
        return work

    def recv(self, tensors: Tensors, peer: int, tag: int = 0) -> Work:
        """Start an asynchronous receive. Waiting for it first completes earlier receives from ``peer``."""
        process = self.exchange.peer(peer, self._machine.on_folded_peer)
        own, work = self._enqueue(
            _call("send/recv", tensors), [], tensors, None, timing.Work("recv", "memory")
        )
        arrivals = [self._timed_send(peer, self._own, tensors)] if work.stream else []
        device = tensors[0].get_device()
        expected = own.message([])
        pending = self._receives[process]
        stream = work.stream

        def receive(timeout: timedelta | None) -> None:
            message = self.exchange.receive(process, expected, POINT_TO_POINT, timeout)
            if error := self.exchange.mismatch(expected, process, message):
                raise dist.DistBackendError(error)
            store(own.outputs[0], message.parts[0][0])

        def finish(timeout: timedelta | None) -> None:
            while receive in pending:
                self._carry_out(stream, partial(pending.popleft(), timeout))
            while arrivals:
                waiting = self._machine.backend.current_stream(device)
                self._machine.recorder.add_work(recording.ARRIVE, waiting, arrivals.pop())

        pending.append(receive)
        work.finish = finish
        return work

    def recv_anysource(self, tensors: Tensors, tag: int) -> Work:
        raise Unsupported("recv from any rank", "name the source, as NCCL requires")


def _plainly(action: Action) -> None:
    with PlainTorch():
        action()


def _plain(tensor: Tensor) -> Tensor:
    return tensor.wait() if isinstance(tensor, AsyncCollectiveTensor) else tensor


def _op(opts: Any) -> Any:
    op = getattr(opts, "reduceOp", dist.ReduceOp.SUM if opts is None else opts)
    return op if type(op) is dist.ReduceOp else dist.ReduceOp(op)


def _call(name: str, tensors: Sequence[Tensor], *more: object) -> str:
    """Describe a collective by the name, sizes, types and options on which all ranks must agree."""
    sizes = (f"{tensor.numel()} x {str(tensor.dtype).removeprefix('torch.')}" for tensor in tensors)
    return f"{name}({', '.join((*sizes, *map(str, more)))})"
