"""Times FTAR on CPUs against gloo, on one machine and in one run (README.md has figures).

    python benchmarks/ftar/wire.py                    2 processes, 64 MiB
    python benchmarks/ftar/wire.py --members 4 --mib 64 --chunk-mib 4

Each process sums one float32 bucket over all, in turn by "ftar" (the protocol's ring over the driver's
sockets, FTHSDP_SUMS=ring), "ftar native" (the native loop on nixl, FTHSDP_SUMS=ftar), gloo's all-reduce, and
a ring of gloo's isend and irecv. Prints the median, best and 90th percentile of each in milliseconds, and the
processor time of one process, which a busy machine changes least.
"""

import argparse
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.ftar.ranks import MODULES, engine_on, on_nixl
from ftruntime.driver.handlers.chunks import Chunks
from ftruntime.driver.peers.links import Links
from ftruntime.driver.ring_bytes import RingBytes, adder
from ftruntime.protocol import effects as f
from ftruntime.protocol import messages as m
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.congestion import Tier, fresh_window
from ftruntime.protocol.ids import Address, MemberId
from ftruntime.protocol.ring import Ring
from ftruntime.seams import Summing
from ftruntime.stores import RankEndpoint
from ftruntime.system.memory import Bytes, Pool
from ftruntime.wire import Endpoint, Loop, PeerIdentity


class Sums:
    """One member of a ring that does nothing but sum: the protocol's ring, and the driver's connections and
    handlers of chunks. It stands in for the rest of a rank, which takes no part in summing."""

    def __init__(self, index: int, members: int, size: int, chunk: int, slots: int) -> None:
        self.index, self.members = index, members
        config = JobConfig(ftar=Ftar(buckets=(size,), chunk_bytes=chunk, slots=slots))
        self.shape = config.ftar.shape(members)
        self.loop, self.pool, self.add = Loop(), Pool(), adder("float32")
        who = PeerIdentity("rank", "bench", index, 0, 0, 1)
        self.links = Links(
            self.loop, "127.0.0.1", b"a token for a benchmark", lambda: who, self._landing, self._heard,
            lambda *lost: sys.exit(f"lost {lost}"), lambda *reconnected: None, lambda: None,
        )  # fmt: skip
        self.round, self.ring, self.early = 0, None, []
        self.met: set[int] = set()
        self.shares, self.rounds = {}, {}
        parts = Fields(
            settings=Fields(config=config, position=0),
            loop=self.loop,
            links=self.links,
            me=MemberId(index, 1),
            rank=Fields(member=Fields(shares=self.shares), chunk=self._handle),
            device=Fields(sums=Fields(rounds=self.rounds), state=Fields(memory=Fields(pool=self.pool))),
            soon=lambda sent: self.loop.soon(lambda: self._sent(sent.count)),
        )
        self.chunks = Chunks(parts)

    def meet(self, endpoints: list[Endpoint]) -> None:
        """Wait until every connection is up, also those that others own, because nothing runs this loop
        between sums."""
        others = {i for i in range(self.members) if i != self.index}
        self.links.update_endpoints([RankEndpoint(i, 0, 0, endpoint) for i, endpoint in enumerate(endpoints)])
        for other in others:
            self.links.send((other, 0), m.Ack(self.round, 1, 0))
        while self.met != others or not all(self.links.up((i, 0)) for i in others):
            self.loop.turn()

    def sum(self, grads: Bytes) -> Bytes:
        """Run one round, and return the sums."""
        self.begin(grads)
        while not self.ring.finished:
            self.loop.turn()
        self.chunks.close(self.round)
        del self.shares[self.round]
        return self.rounds.pop(self.round).sums[0]

    def begin(self, grads: Bytes) -> None:
        self.round += 1
        left, right = (MemberId((self.index + k) % self.members, 1) for k in (-1, 1))
        self.ring = Ring(
            self.shape, MemberId(self.index, 1), left, right, position=0, round=self.round,
            window=fresh_window(Tier.RACK, self.shape.slots), contributing=True, chunk_timeout=1000.0,
            max_retries=0,
        )  # fmt: skip
        self.rounds[self.round] = RingBytes(self.pool, self.shape, self.index, [grads], self.add)
        self.shares[self.round] = Fields(ring=self.ring, task=Fields(right=right))
        self.chunks.open(self.round, self.shape.slots)
        out = []
        self.ring.start(self.loop.now(), out)
        self.ring.bucket_ready(0, self.loop.now(), out)
        self._carry_out(out)
        early, self.early = self.early, []
        for source, message in early:
            self._heard(source, message, None)

    def _landing(self, source: Address, message: Any, size: int) -> memoryview | None:
        return self.chunks.landing(source[0], message, size)

    def _heard(self, source: Address, message: Any, payload: memoryview | None) -> None:
        if not message.round:
            self.met.add(source[0])
        elif message.round > self.round:
            self.early.append((source, message))
        elif isinstance(message, m.Chunk):
            self._carry_out(self.chunks.arrived(source[0], message, len(payload or b"")))
        else:
            self._carry_out(self._handle(source[0], message, self.loop.now()))

    def _handle(self, source: int, message: Any, now: float) -> list[f.Effect]:
        out = []
        self.ring.handle(source, message, now, out)
        return out

    def _sent(self, count: int) -> None:
        out = []
        self.ring.sent(count, self.loop.now(), out)
        self._carry_out(out)

    def _carry_out(self, effects: list[f.Effect]) -> None:
        for effect in Chunks.grouped(effects):
            if isinstance(effect, f.Send):
                self.links.send(effect.to, effect.message)
            elif not isinstance(effect, f.SetTimer):
                self.chunks.handlers[type(effect)](effect)


class NativeSums:
    """A ring member that sums with the native loop, into registered buffers."""

    def __init__(self, index: int, members: int, chunk: int, slots: int) -> None:
        self.members, self.round = tuple(MemberId(i, 1) for i in range(members)), 0
        self.ftar = on_nixl(engine_on("cpu", slots, chunk, "float32"), self.members[index])

    def meet(self, cards: list[bytes]) -> None:
        for peer, card in zip(self.members, cards, strict=True):
            if peer != self.ftar.me:
                self.ftar.meet(peer, card)

    def sum(self, grads: Any) -> Bytes:
        self.round += 1
        sums = self.ftar.sum_buffers((len(grads),))
        self.ftar.all_reduce(Summing(self.round, self.members, (len(grads),), [grads], sums))
        return sums[0].numpy()


def gloo_ring(dist: Any, tensor: Any, total: Any, members: int, index: int) -> None:
    """Run a ring all-reduce with gloo's isend and irecv, a whole partition at a time."""
    parts = list(tensor.chunk(members))
    sums = list(total.chunk(members))
    left, right = (index - 1) % members, (index + 1) % members
    for step in range(2 * (members - 1)):
        out = (index - step) % members
        into = (index - step - 1) % members
        sent = dist.isend(parts[out] if step == 0 else sums[out], right)
        dist.irecv(sums[into], left).wait()
        if step < members - 1:
            sums[into] += parts[into]
        sent.wait()


def member(index: int, arguments: argparse.Namespace, pipe: Any) -> None:
    """Run one process: connect to the others, and then time each all-reduce in turn."""
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    os.environ.update(GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo", f"file://{arguments.store}", rank=index, world_size=arguments.members)
    size = arguments.mib << 20
    ours = Sums(index, arguments.members, size, arguments.chunk_mib << 20, arguments.slots)
    pipe.send(ours.links.endpoint)
    ours.meet(pipe.recv())
    native = NativeSums(index, arguments.members, arguments.chunk_mib << 20, arguments.slots)
    pipe.send(native.ftar.card)
    native.meet(pipe.recv())
    values = ours.pool.take(size).view(np.float32)  # where the driver keeps gradients
    np.random.default_rng(index).standard_normal(dtype=np.float32, out=values)
    tensor, total = torch.from_numpy(values), torch.empty(size // 4)
    expected = tensor.clone()
    dist.all_reduce(expected)
    took = {"ftar": [], "ftar native": [], "gloo": [], "gloo isend/irecv": []}
    worked = {name: [] for name in took}
    for turn in range(arguments.turns + 2):
        scratch = tensor.clone()
        ways = {
            "ftar": lambda: ours.sum(values.view(np.uint8)),
            "ftar native": lambda: native.sum(tensor.view(torch.uint8)),
            "gloo": lambda scratch=scratch: dist.all_reduce(scratch),
            "gloo isend/irecv": lambda: gloo_ring(dist, tensor, total, arguments.members, index),
        }
        for name, way in ways.items():
            dist.barrier()
            begin, work = time.perf_counter(), time.process_time()
            result = way()
            if turn >= 2:
                took[name].append(time.perf_counter() - begin)
                worked[name].append(time.process_time() - work)
            if name.startswith("ftar") and turn == 0:
                torch.testing.assert_close(torch.from_numpy(result.view(np.float32)), expected)
    pipe.send((took, worked))
    pipe.recv()
    native.ftar.close()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--members", type=int, default=2)
    parser.add_argument("--mib", type=int, default=64)
    parser.add_argument("--chunk-mib", type=int, default=1, help="the Trainer's on CPUs")
    parser.add_argument("--slots", type=int, default=8)
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    folder = tempfile.TemporaryDirectory()
    arguments.store = Path(folder.name) / "gloo"  # a port that is free now may be taken when gloo wants it
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(MODULES)
    pipes, processes = [], []
    for index in range(arguments.members):
        near, far = context.Pipe()
        process = context.Process(target=member, args=(index, arguments, far), daemon=True)
        process.start()
        far.close()
        pipes.append(near)
        processes.append(process)
    for _ in ("endpoints", "cards"):
        addresses = [pipe.recv() for pipe in pipes]
        for pipe in pipes:
            pipe.send(addresses)
    results = [pipe.recv() for pipe in pipes]
    took, worked = [t for t, _ in results], [w for _, w in results]
    figures = {}
    for name in took[0]:
        slowest = sorted(max(values) for values in zip(*(t[name] for t in took), strict=True))
        figures[name] = {
            "median_ms": 1e3 * statistics.median(slowest),
            "best_ms": 1e3 * slowest[0],
            "p90_ms": 1e3 * slowest[int(0.9 * (len(slowest) - 1))],
            "processor_ms": 1e3 * statistics.median(value for w in worked for value in w[name]),
        }
    if arguments.json:
        print(json.dumps(figures))
    else:
        for name, row in figures.items():
            print(f"{name:18s}" + "".join(f"  {key[:-3]} {value:8.1f} ms" for key, value in row.items()))
    for pipe in pipes:
        pipe.send(None)
    for process in processes:
        process.join(10)
    folder.cleanup()


if __name__ == "__main__":
    main()
