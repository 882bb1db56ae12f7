"""Checks that FTAR is correct on this machine's hardware, and measures its speed (docs/ftar.md).

    python benchmarks/ftar/hardware.py                   all parts; saves benchmarks/ftar/hardware.json
    python benchmarks/ftar/hardware.py --step 1          on new hardware: 1 bits and hazards, 2 failures,
                                                    3 speed, 4 training; saves hardware-1.json
    python benchmarks/ftar/hardware.py --members 4 --mib 64 --json
    python benchmarks/ftar/hardware.py --only kernels wire
    python benchmarks/ftar/hardware.py --quick           small, to see that all of it runs; saves nothing

With GPUs the kernels run on them, members taking them in turn; without, a thread of the processor does what
the kernel does, and the first line says so. The wire is nixl: RDMA with a NIC, else shared memory or TCP.
Every part runs in processes of its own, for a bounded time: what fails is said in its place, and the others
go on. So it can be left alone.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import json
import os
import platform
import re
import sys
import tempfile
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

import torch  # noqa: E402

from benchmarks.ftar import hardware_device as device  # noqa: E402
from benchmarks.ftar import hardware_parts as parts  # noqa: E402
from benchmarks.ftar.hardware_parts import Options, Row  # noqa: E402
from benchmarks.ftar.hardware_training import training  # noqa: E402
from benchmarks.ftar.ranks import MIB  # noqa: E402
from benchmarks.ftar.ring_sizes import HOST, choose, nic  # noqa: E402
from ftruntime.ftar.device.cuda_driver import require_supported  # noqa: E402
from ftruntime.ftar.native.loop import library  # noqa: E402
from ftruntime.native import BuildError  # noqa: E402
from ftruntime.protocol.congestion import Tier  # noqa: E402
from ftruntime.protocol.errors import ConfigError  # noqa: E402

PARTS: dict[str, Callable[[Options], Iterable[Row]]] = {
    "bits": partial(parts.in_process, device.bits),
    "hazards": partial(parts.in_process, device.hazards),
    "wire": parts.wire,
    "guarantees": parts.guarantees,
    "recovery": parts.recovery,
    "kernels": parts.kernels,
    "threads": partial(parts.in_process, device.threads),
    "ring": parts.ring,
    "interference": partial(parts.in_process, device.interference),
    "offload": parts.offload,
    "control": partial(parts.in_process, device.control),
    "training": training,
}
STEPS = {
    1: ["bits", "hazards", "wire"],
    2: ["guarantees", "recovery"],
    3: ["kernels", "threads", "ring", "interference", "offload", "control"],
    4: ["training"],
}
DTYPES = ("float32", "bfloat16", "float16")


def machine() -> Row:
    """Describe the hardware and libraries of this machine."""
    ports = Path("/sys/class/infiniband").glob("*/ports/*/rate")
    return {
        "gpus": [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())],
        "rdma": {str(port.parts[4]): port.read_text().strip() for port in sorted(ports)},
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        **{name: _version(name) for name in ("torch", "triton", "nixl")},
    }


def _version(name: str) -> str:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return "not installed"


def link_rate(here: Row) -> float:
    """Return the bytes a second of the fastest NIC, or 0 if there is none."""
    found = (re.match(r"([\d.]+) Gb/sec", rate) for rate in here["rdma"].values())
    return max((float(rate[1]) * 1e9 / 8 for rate in found if rate), default=0.0)


def options_of(given: argparse.Namespace, here: Row) -> Options:
    """Convert the command line to options. Raises ConfigError for values that do not fit."""
    if given.members < 2:
        raise ConfigError(f"--members {given.members} does not fit; write 2 or more")
    gpu, rate = bool(here["gpus"]), link_rate(here)
    if gpu:
        require_supported(0)
    library()
    nccl = len(here["gpus"]) >= given.members or (gpu and torch.cuda.nccl.version() >= (2, 30))
    copying = parts.copy_rate("cpu")
    sizes = [max(16, int(mib * MIB) // 16 * 16) for mib in given.mib]
    link = nic(Tier.RACK, 8 * rate / 1e9) if rate else nic(Tier.RACK) if gpu else HOST
    chunk = int(given.chunk_mib * MIB) // 16 * 16
    best = {size: choose((size,), given.members, link) for size in sizes}
    return {
        "members": given.members, "sizes": sizes, "turns": given.turns, "device": "cuda" if gpu else "cpu",
        "sizing": {n: (chunk or best[n].chunk_bytes, given.slots or best[n].slots) for n in sizes},
        "writes": 100 if given.quick else 1000, "quick": given.quick,
        "chunk": chunk or (8 * MIB if gpu else MIB), "dtypes": DTYPES, "control_chunks": given.control_chunks,
        "library": "nccl" if nccl else "gloo",  # before 2.30 NCCL needs a GPU for each member
        "link_bytes_s": rate or copying / 2, "copy_bytes_s": copying,
        "meet": tempfile.mktemp(prefix="fthsdp-hardware-"),
    }  # fmt: skip


def attempt(part: Callable[[Options], Iterable[Row]], options: Options) -> list[Row]:
    """Run one part and return its rows. If it fails, the last row says why."""
    rows: list[Row] = []
    try:
        rows.extend(part(options))
    except (SystemExit, Exception) as error:
        rows.append({"right": False, "failed": (str(error).splitlines() or [type(error).__name__])[0]})
    return rows


def parsed(words: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), metavar="PART", help="of "
                        + ", ".join(PARTS))  # fmt: skip
    parser.add_argument("--step", type=int, choices=STEPS, help="the parts of one step, instead of --only")
    parser.add_argument("--members", type=int, default=2)
    parser.add_argument(
        "--mib",
        type=float,
        nargs="+",
        default=[25, 400] if torch.cuda.is_available() else [1, 64],
        help="of a bucket",
    )
    parser.add_argument("--chunk-mib", type=float, default=0.0, help="else a model of the cost chooses")
    parser.add_argument("--slots", type=int, default=0, help="else a model of the cost chooses")
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--out", type=Path, help="what is saved after each part")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args(words)
    given.control_chunks = 4 if given.quick else 100
    given.only = STEPS.get(given.step, given.only)
    given.out = given.out or HERE / (f"hardware-{given.step}.json" if given.step else "hardware.json")
    if given.quick:
        given.mib, given.turns, given.chunk_mib = [0.25], 2, 0.0625
    return given


def main(words: list[str] | None = None) -> None:
    """Run the parts that the command line selects."""
    given, here = parsed(words), machine()
    try:
        options = options_of(given, here)
    except (ConfigError, BuildError) as error:
        sys.exit(f"hardware: {error}")
    found: Row = {"machine": here, "copy_bytes_s": options["copy_bytes_s"]}
    if not given.json:
        print(_head(here, found["copy_bytes_s"]), flush=True)
    for name in given.only:
        found[name] = attempt(PARTS[name], options)
        if not given.json:
            print(f"\n{name}\n\n{table(found[name])}", flush=True)
        if not given.quick:  # also what there is by now, if it is ended here
            given.out.write_text(json.dumps(found, indent=1) + "\n")
    if given.json:
        print(json.dumps(found))
    rows = [row for name in given.only for row in found[name]]
    sys.exit(0 if all(row.get("right", True) for row in rows) else 1)


def _head(here: Row, copying: float) -> str:
    nics = ", ".join(f"{name} ({rate})" for name, rate in here["rdma"].items())
    return (
        f"{', '.join(here['gpus']) or 'no GPU: a thread of the processor stands in for the kernel'}; "
        f"{nics or 'no RDMA NIC: shared memory or TCP'}; {here['cores']} cores, whose memory copies at "
        f"{copying / 1e9:.1f} GB/s, read and written\n"
        f"torch {here['torch']}, triton {here['triton']}, nixl {here['nixl']}"
    )


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:.2f}"


def _us(seconds: float) -> str:
    return f"{1e6 * seconds:.1f}"


def _mib(size: float) -> str:
    return f"{size / MIB:.4g}"


def _gb(rate: float) -> str:
    return f"{rate / 1e9:.2f}"


def _share(part: float) -> str:
    return f"{part:.0%}"


COLUMNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "right": ("result", lambda value: "right" if value else "WRONG"),
    "s": ("us", _us), "bytes_s": ("GB/s", _gb), "of_copying": ("of copying", _share),
    "write_bytes": ("write, MiB", _mib), "of_link": ("of the link", _share),
    "bytes": ("MiB", _mib), "chunk_bytes": ("chunk, MiB", _mib),
    "ftar_s": ("FTAR, ms", _ms), "ftar_best_s": ("best", _ms), "torch_s": ("torch, ms", _ms),
    "torch_best_s": ("best", _ms), "ratio": ("FTAR / torch", lambda value: f"{value:.2f}"),
    "link_bytes_s": ("GB/s a link", _gb),
    "state_bytes": ("state, MiB", _mib), "step_s": ("step, ms", _ms), "offloaded_s": ("offloaded, ms", _ms),
    "copied_bytes_s": ("copied, GB/s", _gb), "s_a_chunk": ("CPU, us a chunk", _us),
    "elapsed_s": ("elapsed, us", _us), "loop_s": ("the loop's code", _us), "transport_s": ("transport", _us),
    "polls_s": ("empty polls", _us), "other_threads_s": ("other threads", _us),
    "took_s": ("ms", _ms), "query_s": ("longest query, ms", _ms),
    "noticed_s": ("noticed, ms", _ms), "stopped_s": ("all stopped, ms", _ms),
    "again_s": ("summed again, ms", _ms),
    "usual_s": ("between steps, ms", _ms), "stall_s": ("at the kill, ms", _ms),
}  # fmt: skip


def table(rows: list[Row]) -> str:
    """Format the rows of one part. Rows with other columns begin a new table."""
    lines: list[str] = []
    names: list[str] = []
    for row in rows:
        if list(row) != names:
            names = list(row)
            heads = [COLUMNS.get(name, (name, str))[0] for name in names]
            lines += [""] * bool(lines) + [f"| {' | '.join(heads)} |", "|---" * len(heads) + "|"]
        cells = [COLUMNS.get(name, (name, str))[1](value) for name, value in row.items()]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
