"""Compiles FTAR's kernels for a GPU architecture, and prints their use of registers and memory. It needs no
GPU.

    python -m tests.tools.kernel_build                    # for sm_90
    python -m tests.tools.kernel_build --arch 100 --json
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource

from ftruntime.ftar.device import kernels
from ftruntime.ftar.device.engine import DTYPES, TILE_BYTES, kernel_constants
from ftruntime.ftar.device.flags import BLOCKS

WARPS: Final = 16  # 512 threads, as the paper's kernel has
POINTER: Final = {"float32": "*fp32", "bfloat16": "*bf16", "float16": "*fp16"}
VARIANTS: Final = (*DTYPES, "float32/bfloat16")  # gradients/wire
WORDS: Final = ("queue", "flags")
TENSORS: Final = ("received", "sent", "own", "kept")


class Built(NamedTuple):
    """A compiled kernel and its resources: ``registers`` for each thread, ``shared`` bytes for each block,
    and ``spilled`` bytes of local memory for each thread."""

    dtype: str
    arch: int
    registers: int
    shared: int
    spilled: int
    cubin_bytes: int
    ptx: str


def build(dtype: str, arch: int, blocks: int = BLOCKS, queue: int = 64) -> Built:
    """Compile the kernel with the arguments that an ``Engine`` would use. ``dtype`` is one of
    ``VARIANTS``."""
    gradients = dtype.split("/")[0]
    wire = dtype.split("/")[-1]
    constants = kernel_constants(gradients, queue, blocks, 32 * WARPS, TILE_BYTES)
    signature = {name: "*i64" for name in WORDS}
    signature |= zip(TENSORS, (POINTER[name] for name in (wire, wire, gradients, gradients)), strict=True)
    signature |= {name: "i64" for name in kernels.COUNTERS} | {"block0": "i32"}
    signature |= {name: "constexpr" for name in constants}
    aligned = {(place,): [["tt.divisibility", 16]] for place in range(len(WORDS) + len(TENSORS))}
    source = ASTSource(kernels.reduce_bucket, signature, constants, aligned)
    options = {"num_warps": WARPS, "enable_fp_fusion": False}
    made = triton.compile(source, target=GPUTarget("cuda", arch, 32), options=options)
    registers, spilled = resources(made.asm["cubin"])
    return Built(
        dtype, arch, registers, made.metadata.shared, spilled, len(made.asm["cubin"]), made.asm["ptx"]
    )


def resources(cubin: bytes) -> tuple[int, int]:
    """Return the registers and the bytes of local memory that one thread uses, as cuobjdump reports them."""
    tool = Path(triton.__file__).parent / "backends/nvidia/bin/cuobjdump"
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(cubin)
        file.flush()
        command = [str(tool if tool.exists() else shutil.which("cuobjdump")), "-res-usage", file.name]
        said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    found = re.search(r"REG:(\d+) STACK:(\d+) SHARED:\d+ LOCAL:(\d+)", said)
    assert found, f"cuobjdump says something else: {said!r}"
    return int(found[1]), int(found[2]) + int(found[3])  # spilled registers are on the stack


def main(words: list[str] | None = None) -> None:
    """Compile all variants and print a table or JSON. Exits with status 1 if TRITON_INTERPRET is set."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.kernel_build",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--arch", type=int, default=90, help="compute capability, as 90 for H100 and H200")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(words)
    if kernels.INTERPRETED:
        sys.exit("tests.tools.kernel_build: TRITON_INTERPRET is set; unset it to compile")
    rows = [build(dtype, options.arch)._asdict() for dtype in VARIANTS]
    if options.json:
        print(json.dumps(rows))
        return
    heads = ("dtype", "arch", "registers", "shared", "spilled", "cubin_bytes")
    print(" | ".join(heads))
    for row in rows:
        print(" | ".join(_cell(row[head]) for head in heads))


def _cell(value: Any) -> str:
    return f"{value:,}" if isinstance(value, int) and value > 999 else str(value)


if __name__ == "__main__":
    main()
