"""Compares a program's steps, to tell whether a later one may need more memory."""

from collections import deque

KEPT_STEPS = 3000


class Trend:
    """Follows the shapes and the memory of the steps.

    backward_flops:  the sizes of this step's matmuls. Only the backward pass counts, which evaluations lack
    """

    def __init__(self) -> None:
        self.steps = 0
        self.shapes_differ = False
        self.backward_flops: set[int] = set()
        self._earlier_flops: set[int] = set()
        self._bytes = deque[int](maxlen=KEPT_STEPS)
        self._tensors = deque[int](maxlen=KEPT_STEPS)

    def end_step(self, allocated_bytes: int, tensors: int) -> None:
        now, earlier = self.backward_flops, self._earlier_flops
        # A step may just have more passes than another, as the second of a GAN has.
        self.shapes_differ |= not (now <= earlier or earlier <= now)
        self.backward_flops, self._earlier_flops = set(), now
        self.steps += 1
        self._bytes.append(allocated_bytes)
        self._tensors.append(tensors)

    @property
    def growth_bytes(self) -> int:
        """The memory that each step leaves behind. If shapes differ, a longer batch is no growth."""
        if self.shapes_differ and not rise(list(self._tensors)):
            return 0
        return round(rise(list(self._bytes)))


def rise(values: list[int]) -> float:
    """Return the rise for each value, if the minimum rises from each third of ``values`` to the next, and
    the maximum from the second to the last."""
    if not (third := len(values) // 3) or max(values[-third:]) <= max(values[-2 * third : -third]):
        return 0
    last, middle, first = (min(values[::-1][part * third :][:third]) for part in range(3))
    return max(0, min(last - middle, middle - first)) / third
