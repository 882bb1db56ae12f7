"""Maps the ledger's (stream, index) to an index in a dataset, without state and in constant memory.

Stored ledgers are read through these functions: if their results change, resumed jobs repeat samples.
"""

import hashlib
from typing import NamedTuple

_ROUNDS = 6


class Striping(NamedTuple):
    """Deals one sequence of samples to ``streams`` streams in turn, ``block`` samples at a time.

    With a block of ``samples_per_step``, a job without failures trains the sequence from front to back.
    """

    streams: int
    block: int

    def number(self, stream: int, index: int) -> int:
        """Return the place in the whole sequence of sample ``index`` of ``stream``."""
        turn, offset = divmod(index, self.block)
        return (turn * self.streams + stream) * self.block + offset

    def ends(self, total: int) -> tuple[int, ...]:
        """Return how many of the first ``total`` samples each stream has."""
        turns, rest = divmod(total, self.streams * self.block)
        partial = (min(max(rest - stream * self.block, 0), self.block) for stream in range(self.streams))
        return tuple(turns * self.block + count for count in partial)


def random_bits(*key: int) -> int:
    """Return 64 uniformly random bits that depend on ``key`` alone."""
    text = b",".join(b"%d" % part for part in key)
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "little")


def shuffled(index: int, size: int, key: int) -> int:
    """Return element ``index`` of the permutation of ``range(size)`` that ``key`` selects.

    A Feistel network permutes the numbers below the smallest power of four that is at least ``size``. If the
    result is ``size`` or more, the network is applied to that result again, until one is in range.
    """
    assert 0 <= index < size
    half_bits = ((size - 1).bit_length() + 1) // 2
    mask = (1 << half_bits) - 1
    while True:
        left, right = index >> half_bits, index & mask
        for round in range(_ROUNDS):
            left, right = right, left ^ (random_bits(key, round, right) & mask)
        index = left << half_bits | right
        if index < size:
            return index
