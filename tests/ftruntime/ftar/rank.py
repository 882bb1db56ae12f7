"""One rank as a process, started by ranks.py. Reports how its rounds went."""

import json
import os
import time
from pathlib import Path
from unittest.mock import Mock

os.environ["TRITON_INTERPRET"] = "1"

import numpy as np
import torch

from ftruntime.ftar.communicator import Communicator
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.stream import InterpreterStream
from ftruntime.ftar.exchange import Patience
from ftruntime.ftar.library.collective import Collective, Gloo
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Failure, Summing

from .members import gradients, reference, zeros

BOUND_S = 100


def say(**fields):
    print(json.dumps(fields), flush=True)


def wait_for(path):
    until = time.monotonic() + BOUND_S
    while not path.exists():
        assert time.monotonic() < until, f"{path.name} never came"
        time.sleep(0.01)
    return path.read_bytes()


def put(path, data):
    path.with_suffix(".new").write_bytes(data)
    path.with_suffix(".new").rename(path)


def main(job):
    torch.set_num_threads(1)
    folder, me = Path(job["folder"]), MemberId(job["replica"], 1)
    ids = tuple(MemberId(replica, 1) for replica in range(job["count"]))
    one, card = (on_nixl if job["library"] == "nixl" else on_gloo)(job, me)
    put(folder / f"{me}.card", card)
    for peer in ids:
        if peer != me:
            one.meet(peer, wait_for(folder / f"{peer}.card"))
    say(met=True, pid=os.getpid())
    for round, present in enumerate(job["rounds"], start=1):
        run(one, job, round, tuple(ids[replica] for replica in present), folder)
    one.close()
    say(closed=True)


def on_nixl(job, me):
    from ftruntime.ftar.transport.nixl_wire import NixlWire

    engine = Engine(
        InterpreterStream(1), job["slots"], job["chunk_bytes"], job["dtype"], blocks=1, threads=32,
        tile_bytes=job["chunk_bytes"],
    )  # fmt: skip
    wire = NixlWire(me, engine.sent, engine.received)
    patience = Patience(chunk=job["patience"], kernel=20.0, retries=3)
    one = Communicator(engine, wire, me, patience=patience)
    return one, one.card


def on_gloo(job, me):
    one = Collective(me, Gloo(), job["dtype"], host="127.0.0.1", patience=job["patience"])
    return one, one.card


def signal_in_collective(one, number):
    """This process gets the signal once its first bucket is under way, so the second is never summed."""
    group = one._group

    def allreduce(*arguments):
        work = group.allreduce(*arguments)
        os.kill(os.getpid(), number)
        return work

    one._group = Mock(wraps=group, allreduce=allreduce)


def nearly(one, other):
    return np.allclose(one.view(np.float32), other.view(np.float32), rtol=1e-4, atol=1e-2)


def run(one, job, round, members, folder):
    if one.me not in members:
        return
    sizes = tuple(job["sizes"])
    every = [gradients(sizes, job["dtype"], 1000 * round + member.replica) for member in members]
    sums = zeros(sizes)
    if job["library"] == "gloo":  # one survivor may fail at once while the other waits out its timeout
        put(folder / f"{one.me.replica}-{round}.ready", b"")
        for member in members:
            wait_for(folder / f"{member.replica}-{round}.ready")
    if job["fault"] and job["fault"][:2] == [one.me.replica, round]:
        signal_in_collective(one, job["fault"][2])
    began = time.monotonic()
    try:
        one.all_reduce(Summing(round, members, sizes, every[members.index(one.me)], sums))
    except Failure as failure:
        report = failure.report
        say(round=round, ok=False, kind=report.error_class.name, accused=report.accused, reason=report.reason)
        return
    seconds = time.monotonic() - began
    expected = reference(every, sizes, job["dtype"], job["chunk_bytes"], job["slots"])
    same = np.array_equal if job["library"] == "nixl" else nearly  # a library sums in an order of its own
    right = all(same(t.numpy()[:n], e) for t, n, e in zip(sums, sizes, expected, strict=True))
    say(round=round, ok=right, seconds=seconds)
