"""A hand-written Triton kernel that calls a function of Triton's own library."""

import triton
import triton.language as tl


@triton.jit
def row_sums(x, sums, width: tl.constexpr):
    row = tl.program_id(0)
    tl.store(sums + row, tl.sum(tl.load(x + row * width + tl.arange(0, width))))
