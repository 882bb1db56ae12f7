"""Tracks an emulated rank's GPU and host memory, and raises OutOfMemory when a limit is exceeded.

Memory is counted when a whole buffer is allocated or freed, a few times a step, and never for each chunk. All
ranks of a job have the same sizes (``hardware.MemoryConfig``), so a rank keeps only a GPU and a host total.
"""


class OutOfMemory(Exception):
    """Raised for an allocation beyond the limit. As on a real device, the allocation changes nothing.

    ``where`` is "hbm" or "host", and ``name`` the buffer. ``wanted``, ``used`` and ``limit`` are bytes.
    """

    def __init__(self, where: str, name: str, wanted: int, used: int, limit: int) -> None:
        super().__init__(
            f"out of memory ({where}): {name} wants {wanted:,} bytes, "
            f"{used:,} of {limit:,} are in use; lower it or raise memory.{where}"
        )
        self.where, self.name, self.wanted, self.used, self.limit = where, name, wanted, used, limit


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
            raise OutOfMemory(self.where, name, size, self.used, self.limit)
        self.used = used

    def give(self, size: int) -> None:
        assert size <= self.used, "more memory given back than was taken"
        self.used -= size
