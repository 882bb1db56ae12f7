"""Tracks an emulated rank's GPU and host memory, and raises OutOfMemory when a limit is exceeded.

Memory is counted when a whole buffer is allocated or freed, a few times a step, and never for each chunk. All
ranks of a job have the same sizes (``hardware.MemoryConfig``), so a rank keeps only a GPU and a host total.
"""


class OutOfMemory(Exception):
    """Raised for an allocation beyond the limit. As on a real device, the allocation changes nothing."""


class Memory:
    """Counts the bytes in use in a device's or a host's memory, against a limit."""

    __slots__ = ("where", "limit", "used")

    def __init__(self, where: str, limit: int) -> None:
        self.where, self.limit = where, limit
        self.used = 0

    def take(self, name: str, size: int) -> None:
        """Allocate ``size`` bytes for the buffer ``name``. Raises OutOfMemory if fewer are left."""
        used = self.used + size
        if used > self.limit:
            raise OutOfMemory(
                f"out of memory ({self.where}): {name} wants {size:,} bytes, "
                f"{self.used:,} of {self.limit:,} are in use; lower it or raise memory.{self.where}"
            )
        self.used = used

    def give(self, size: int) -> None:
        assert size <= self.used, "more memory given back than was taken"
        self.used -= size
