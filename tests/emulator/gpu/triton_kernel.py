"""A hand-written Triton kernel that calls a function of Triton's own library."""

import triton
import triton.language as tl


@triton.jit
def row_sums(x, sums, width: tl.constexpr):
    row = tl.program_id(0)
    tl.store(sums + row, tl.sum(tl.load(x + row * width + tl.arange(0, width))))


@triton.jit
def add_product(total, left, right):
    return tl.dot(left, tl.trans(right), total)


@triton.jit
def gram(x, y, out, depth, tile: tl.constexpr):
    rows = tl.program_id(0) * tile + tl.arange(0, tile)
    columns = tl.program_id(1) * tile + tl.arange(0, tile)
    total = tl.zeros((tile, tile), tl.float32)
    for first in range(0, depth, tile):
        along = first + tl.arange(0, tile)[None, :]
        total = add_product(
            total, tl.load(x + rows[:, None] * depth + along), tl.load(y + columns[:, None] * depth + along)
        )
    tl.store(out + rows[:, None] * tl.num_programs(1) * tile + columns[None, :], total)


@triton.jit
def in_order(x, size: tl.constexpr):
    places = x + tl.arange(0, size)
    tl.store(places, tl.sort(tl.load(places)))
