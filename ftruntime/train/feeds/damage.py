"""Reports samples that cannot be read, and skips them up to the limit ``max_damaged``."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from ftruntime.data import SampleId
from ftruntime.observe import say

T = TypeVar("T")


class SampleError(RuntimeError):
    """Raised when a sample cannot be read and may not be skipped. The message names the sample."""


class ReadTraceback(Exception):
    """The traceback of a failed read, which may come from a worker process."""


@dataclass(frozen=True)
class Damage:
    """The record of a failed read. ``sample`` is an index into the dataset, or the (stream, index) pair of a
    ``SampleSource``."""

    sample: int | SampleId
    error: str
    traceback: str


def read_or_damage(sample: int | SampleId, read: Callable[[], T]) -> T | Damage:
    """Return the result of ``read()``, or a ``Damage`` if it raises twice. The second attempt covers brief
    storage failures."""
    for _ in range(2):
        try:
            return read()
        except MemoryError:
            raise
        except Exception as error:
            line = " ".join("".join(traceback.format_exception_only(error)).split())
            damage = Damage(sample, line, traceback.format_exc())
    return damage


class DamageLimit:
    """Lets one process skip up to ``max_damaged`` different samples."""

    def __init__(self, max_damaged: int) -> None:
        self.max_damaged = max_damaged
        self._skipped: set[int | SampleId] = set()

    def skip(self, damages: Iterable[Damage]) -> None:
        """Count and print each unreadable sample that was not seen before. Raises SampleError for the first
        one over the limit."""
        for damage in damages:
            if damage.sample in self._skipped:
                continue
            what = f"sample {damage.sample} cannot be read ({damage.error})"
            if len(self._skipped) >= self.max_damaged:
                raise SampleError(
                    f"{what}: repair it, or skip it with a max_damaged above {self.max_damaged}"
                ) from ReadTraceback("\n" + damage.traceback)
            self._skipped.add(damage.sample)
            say(f"fthsdp: {what}: skipped, {len(self._skipped)} of at most {self.max_damaged}")
