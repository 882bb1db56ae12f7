"""The parts of the hardware check (``hardware.py``): each measures one thing, in processes of its own."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.ftar import recovery as ftar_recovery
from benchmarks.ftar.ranks import BOUND_S, MIB, Rank, engine_on, heard, on_nixl
from ftruntime.driver.ring_bytes import ITEM, adder
from ftruntime.ftar.transport.wire import Done, Heard
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.layout import layout
from ftruntime.protocol.messages import Chunk
from ftruntime.seams import Summing

ROOT = Path(__file__).resolve().parents[2]
Row = dict[str, Any]
Options = dict[str, Any]


def alone(target: Callable[..., Any], *arguments: Any) -> Any:
    """Run ``target(pipe, *arguments)`` in a new process, and return what it sends."""
    rank = Rank(target, *arguments)
    try:
        return rank.hear()
    finally:
        rank.end()


def in_process(part: Callable[[Options], Iterator[Row]], options: Options) -> Iterator[Row]:
    """Run ``part`` in a new process, and yield its rows as they come."""
    rank = Rank(_send_rows, part, options)
    try:
        yield from iter(rank.hear, None)
    finally:
        rank.end()


def _send_rows(pipe: Connection, part: Callable[[Options], Iterator[Row]], options: Options) -> None:
    torch.set_num_threads(1)
    for row in part(options):
        pipe.send(row)
    pipe.send(None)


def settle(device: str) -> None:
    """Wait until the device has finished its queued work."""
    if device != "cpu":
        torch.cuda.synchronize()


def timed(device: str, act: Callable[[], object]) -> float:
    settle(device)
    began = time.perf_counter()
    act()
    settle(device)
    return time.perf_counter() - began


def copy_rate(device: str, size: int = 64 * MIB) -> float:
    """Return the bytes a second that are read and written when a block of memory is copied."""
    source = torch.zeros(size, dtype=torch.uint8, device=device)
    target = torch.empty_like(source)
    return 2 * size / min(timed(device, lambda: target.copy_(source)) for _ in range(10))


# -- kernels ----------------------------------------------------------------------------------------

WORK = {  # (has received, adds the own share, sends, keeps)
    (False, True, True, False): "copy in",
    (True, True, True, False): "reduce and forward",
    (True, True, True, True): "last sum",
    (True, False, True, True): "forward and copy out",
    (True, False, False, True): "copy out",
}


def kernels(options: Options) -> list[Row]:
    """Time each kind of kernel operation, and compare its rate with that of copying."""
    return list(alone(_kernels, options))


def _kernels(pipe: Connection, options: Options) -> None:
    device, chunk = options["device"], options["chunk"]
    rows: list[Row] = [{"work": "signal there and back", "s": _signal(device)}]
    limit = copy_rate(device)
    one, other = (torch.zeros(chunk // 4, device=device) for _ in range(2))
    rate = 3 * chunk / min(timed(device, lambda: torch.add(one, other, out=other)) for _ in range(7))
    rows.append({"dtype": "float32", "work": "torch.add", "bytes_s": rate, "of_copying": rate / limit})
    for dtype in options["dtypes"]:
        engine = engine_on(device, 4, chunk, dtype)
        rates: dict[str, list[float]] = {}
        for _ in range(7):
            _work(engine, device, rates)
        rows += [
            {
                "dtype": dtype,
                "work": work,
                "bytes_s": statistics.median(found),
                "of_copying": max(found) / limit,
            }
            for work, found in rates.items()
        ]
        engine.close()
    pipe.send(rows)


def _work(engine: Any, device: str, rates: dict[str, list[float]]) -> None:
    """Add the bytes a second that each kind of operation reads and writes, in a round of three members."""
    chunk = engine.chunk_bytes
    shape = geometry((6 * chunk,), 3, chunk, engine.slots)
    own, total = (torch.zeros(6 * chunk, dtype=torch.uint8, device=device) for _ in range(2))
    spots = layout(shape, 0)
    first = [give for give, spot in enumerate(spots.sent) if spot.step == 0]
    pairs = [(-1, give) for give in first] + [(take, take + len(first)) for take in range(shape.total)]
    engine.begin(shape, 0, [own], [total])
    engine.ready(0)
    for take, give in pairs:
        step = spots.received[take].step if take >= 0 else -1
        kind = take >= 0, step < 2, give < shape.total, step >= 1
        took = _carried_out(engine, take, give if give < shape.total else -1)
        rates.setdefault(WORK[kind], []).append(sum(kind) * chunk / took)
    ended(engine)


def _carried_out(engine: Any, take: int, give: int) -> float:
    """Measure the seconds from the host's flag to the kernel's answer."""
    began = time.perf_counter()
    number = engine.put(take, give)
    engine.publish(lambda slot: True)
    while not engine.is_done(number):
        time.sleep(0)  # let the thread that stands in for a kernel have the interpreter
    return time.perf_counter() - began


def ended(engine: Any) -> None:
    engine.abort()
    while not engine.ended:
        time.sleep(1e-4)
    engine.finish()


def _signal(device: str, count: int = 500) -> float:
    """Measure the round trip between host and kernel, for 16 bytes of work."""
    engine = engine_on(device, 4, 16, "float32")
    shape = geometry((32 * count,), 2, 16, 4)
    block = torch.zeros(32 * count, dtype=torch.uint8, device=device)
    engine.begin(shape, 0, [block], [block.clone()])
    engine.ready(0)
    first = [give for give, spot in enumerate(layout(shape, 0).sent) if spot.step == 0]
    middle = statistics.median(_carried_out(engine, -1, give) for give in first)
    ended(engine)
    engine.close()
    return middle


# -- the wire ---------------------------------------------------------------------------------------


def wire(options: Options) -> list[Row]:
    """Time one-sided writes between two processes: round trips of small ones, and a stream of chunks."""
    return list(_together(_writer, 2, options))


class _End:
    """One end of a link with slots of ``size`` bytes. It counts the events that it has seen."""

    def __init__(self, pipe: Connection, index: int, size: int) -> None:
        from ftruntime.ftar.transport.nixl_wire import NixlWire

        device = device_of(index)
        slots = [torch.zeros(4, size, dtype=torch.uint8, device=device) for _ in range(2)]
        settle(device)
        self.index, self._size, self._other = index, size, MemberId(1 - index, 1)
        self.wire = NixlWire(MemberId(index, 1), *slots)
        pipe.send(self.wire.card)
        self.wire.meet(self._other, heard(pipe)[1 - index])
        self._seen: Counter[type] = Counter()
        self._written = 0

    def write(self) -> None:
        """Write into the next slot, once the previous write to that slot is complete."""
        self.wait_for(Done, self._written - 3)
        word = Chunk(1, 1, self._written, False)
        self.wire.write(self._other, self._written % 4, self._size, word)
        self._written += 1

    def wait_for(self, kind: type, count: int) -> None:
        while self._seen[kind] < count:
            self._seen.update(map(type, self.wire.poll()))
            time.sleep(0)


def _there_and_back(end: _End, turns: int) -> float:
    """Measure the one-way time of a write and its notification."""
    began = time.perf_counter()
    for turn in range(1, turns + 1):
        if end.index == 0:
            end.write()
        end.wait_for(Heard, turn)
        if end.index == 1:
            end.write()
    took = time.perf_counter() - began
    end.wait_for(Done, turns)  # a word may go out only while its writer polls
    return took / turns / 2


def _one_after_another(end: _End, turns: int) -> float:
    """Measure the seconds for each chunk when both ends write, as the members of a ring do."""
    began = time.perf_counter()
    for _ in range(turns):
        end.write()
    end.wait_for(Done, turns)
    end.wait_for(Heard, turns)
    return (time.perf_counter() - began) / turns


def _writer(pipe: Connection, index: int, options: Options) -> None:
    chunk = options["chunk"]
    for size, measure, turns in ((16, _there_and_back, 1000), (chunk, _one_after_another, 2**30 // chunk)):
        end = _End(pipe, index, size)
        took = measure(end, min(turns, options["writes"]))
        rate = size / took
        pipe.send(
            {"write_bytes": size, "s": took, "bytes_s": rate, "of_link": rate / options["link_bytes_s"]}
        )
        heard(pipe)
        end.wire.close()
    pipe.send(None)


# -- the ring ---------------------------------------------------------------------------------------


def ring(options: Options) -> list[Row]:
    """Time FTAR's all-reduce and torch's own, in turns."""
    return [
        _slowest(said, options["link_bytes_s"])
        for said in _together(_member, options["members"], options, every=True)
    ]


def _together(target: Callable[..., Any], count: int, options: Options, every: bool = False) -> Iterator[Any]:
    """Run ``count`` processes and gather their messages until each sends None. A message of bytes is a
    connection card, and every process is sent all cards."""
    ranks = [Rank(target, index, options) for index in range(count)]
    try:
        while (said := [rank.hear() for rank in ranks])[0] is not None:
            for rank in ranks:
                rank.tell(said if isinstance(said[0], bytes) else ["go on"])
            if not isinstance(said[0], bytes):
                yield said if every else said[0]
    finally:
        for rank in ranks:
            rank.end()


def _member(pipe: Connection, index: int, options: Options) -> None:
    torch.set_num_threads(1)
    os.environ.setdefault("NCCL_MULTI_RANK_GPU_ENABLE", "1")
    dist.init_process_group(
        options["library"], init_method=f"file://{options['meet']}", rank=index, world_size=options["members"]
    )
    device = device_of(index)
    if device != "cpu":
        torch.cuda.set_device(device)
    for size in options["sizes"]:
        for dtype in options["dtypes"]:
            pipe.send(_turns(pipe, index, device, size, dtype, options))
            heard(pipe)
    pipe.send(None)


def device_of(index: int) -> str:
    """Return a member's device. Members take the GPUs in turn."""
    return f"cuda:{index % torch.cuda.device_count()}" if torch.cuda.is_available() else "cpu"


def _turns(pipe: Connection, index: int, device: str, size: int, dtype: str, options: Options) -> Row:
    members = tuple(MemberId(i, 1) for i in range(options["members"]))
    chunk, slots = options["sizing"][size]
    engine = engine_on(device, slots, chunk, dtype)
    ftar = on_nixl(engine, members[index])
    pipe.send(ftar.card)
    for peer, card in zip(members, heard(pipe), strict=True):
        if peer != members[index]:
            ftar.meet(peer, card)
    every = [gradient(i, size, dtype) for i in range(len(members))]
    own, (total,) = every[index].to(device), ftar.sum_buffers((size,))
    ours, torchs = [], []
    for turn in range(options["turns"] + 1):
        dist.barrier()
        wanted = Summing(turn + 1, members, (size,), [own], [total])
        ours.append(timed(device, lambda w=wanted: ftar.all_reduce(w)))
        other = own.clone().view(getattr(torch, dtype))
        dist.barrier()
        torchs.append(timed(device, lambda o=other: dist.all_reduce(o)))
    right = np.array_equal(total.cpu().numpy(), expected_sum(every, dtype, chunk, slots))
    ftar.close()
    return {"members": len(members), "bytes": size, "dtype": dtype, "chunk_bytes": chunk, "slots": slots,
            "ours": ours[1:], "torch": torchs[1:], "right": right}  # fmt: skip


def gradient(index: int, size: int, dtype: str) -> torch.Tensor:
    chance = torch.Generator().manual_seed(index)
    return torch.randn(size // ITEM[dtype], generator=chance).to(getattr(torch, dtype)).view(torch.uint8)


def expected_sum(every: list[torch.Tensor], dtype: str, chunk: int, slots: int) -> Any:
    """Compute the sum as the protocol does: each partition along the ring, from the member at which it
    begins."""
    count, add, size = len(every), adder(dtype), len(every[0])
    share = geometry((size,), count, chunk, slots).partition_bytes(0)
    total = np.zeros(size, np.uint8)
    for partition in range(count):
        part = slice(min(partition * share, size), min((partition + 1) * share, size))
        sum = every[partition].numpy()[part].copy()
        for step in range(1, count):
            add(sum, every[(partition + step) % count].numpy()[part], sum)
        total[part] = sum
    return total


def _slowest(said: list[Row], link: float) -> Row:
    """Return the time of each turn, which is that of its slowest member."""
    row = dict(said[0])
    ours, torchs = (
        [max(turn) for turn in zip(*(one[k] for one in said), strict=True)] for k in ("ours", "torch")
    )
    moved = 2 * (row["members"] - 1) / row["members"] * row["bytes"]  # bytes that each link carries
    middle = statistics.median(ours)
    del row["ours"], row["torch"]
    return row | {
        "right": all(one["right"] for one in said), "ftar_s": middle, "ftar_best_s": min(ours),
        "torch_s": statistics.median(torchs), "torch_best_s": min(torchs),
        "ratio": middle / statistics.median(torchs), "link_bytes_s": moved / middle,
        "of_link": moved / middle / link,
    }  # fmt: skip


# -- optimizer state --------------------------------------------------------------------------------


def offload(options: Options) -> list[Row]:
    """Time the steps of an optimizer whose state is on the device, and of one whose state is offloaded."""
    return list(alone(_offload, options))


def _offload(pipe: Connection, options: Options) -> None:
    device, layers, width = options["device"], 6, 1024 if options["device"] == "cpu" else 8192
    pipe.send([_steps(device, layers, width)])


def _steps(device: str, layers: int, width: int) -> Row:
    from ftruntime.train.model.copy_lanes import copy_queue_of
    from ftruntime.train.state.offload import Offload

    def made() -> tuple[list[nn.Parameter], torch.optim.Optimizer]:
        torch.manual_seed(1)
        params = [nn.Parameter(torch.randn(width, width, device=device)) for _ in range(layers)]
        optimizer = torch.optim.AdamW(params)
        for param in params:
            param.grad = torch.ones_like(param)
        optimizer.step()
        return params, optimizer

    (plain, optimizer), (other, carried) = made(), made()
    offload = Offload(carried, [[param] for param in other], copy_queue_of(torch.device(device)))

    def step() -> None:
        for param in other:
            param.grad = torch.ones_like(param)
        offload.prefetch()
        offload.step()

    there = [timed(device, optimizer.step) for _ in range(5)]
    brought = [timed(device, step) for _ in range(5)]
    offload.settle()
    same = all(torch.equal(one, two) for one, two in zip(plain, other, strict=True))
    state = 2 * 4 * layers * width * width  # two moments of float32, each brought and taken home
    return {"state_bytes": state, "right": same, "step_s": min(there), "offloaded_s": min(brought),
            "copied_bytes_s": 2 * state / min(brought)}  # fmt: skip


# -- failures ---------------------------------------------------------------------------------------


def recovery(options: Options) -> list[Row]:
    """One of three members is killed, and one stopped, in each phase of a round (``recovery.py``)."""
    size = min(16 * MIB, max(options["sizes"]))
    job = {"members": 3, "size": size, "slots": 4, "chunk": max(16, size // 256 * 16), "patience": 1.0}
    phases = ftar_recovery.PHASES[3:4] if options["quick"] else ftar_recovery.PHASES
    return [
        {key: row[key] for key in ("phase", "how", "noticed_s", "stopped_s", "again_s")}
        | {"right": row["right"] and row["accused"] == [ftar_recovery.VICTIM]}
        for row in ftar_recovery.run(job | {"device": options["device"], "loop": "native"}, 1, phases)
    ]


def guarantees(options: Options) -> list[Row]:
    """Run the conformance suite for all-reduces on GPUs, with compiled kernels. It skips what this machine
    lacks."""
    if options["device"] == "cpu":
        return [{"skipped": "no GPU"}]
    words = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-rs",
        "tests/ftar/test_conformance.py",
        "-k",
        "Gpu or Nccl",
    ]
    environment = os.environ | {"TRITON_INTERPRET": "0"}
    ended = subprocess.run(
        words, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=4 * BOUND_S
    )
    last = ended.stdout.strip().splitlines()[-1] if ended.stdout.strip() else ended.stderr[-200:]
    return [{"right": ended.returncode == 0, "said": last}]
