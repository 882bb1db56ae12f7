"""Reports samples that cannot be read, and skips them up to the limit ``max_damaged``."""

import errno
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from ftruntime.data import SampleId
from ftruntime.observe import say

# Together these are shorter than the 20 s for which the other replicas wait by default.
STORAGE_PAUSES_S = (0.1, 0.2, 0.5, 1.0, 2.0, 4.0, 8.0)
OF_THE_SAMPLE = (None, errno.ENOENT, errno.EISDIR, errno.ENOTDIR, errno.EINVAL)  # decoders set no errno
_outage = threading.Event()  # set after a whole backoff, so that the rest of a batch does not wait as long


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


def read_or_damage[T](sample: int | SampleId, read: Callable[[], T]) -> T | Damage:
    """Return the result of ``read()``, or a ``Damage`` if it raises twice. Errors of the storage or the
    network are retried with backoff, so that a file server can fail over."""
    for attempt, pause_s in enumerate((*STORAGE_PAUSES_S, 0.0)):
        try:
            result = read()
            _outage.clear()
            return result
        except MemoryError:
            raise
        except Exception as error:
            line = " ".join("".join(traceback.format_exception_only(error)).split())
            damage = Damage(sample, line, traceback.format_exc())
            if is_storage_error(error) and not _outage.is_set():
                time.sleep(pause_s)
            elif attempt:
                return damage
    _outage.set()
    return damage


def is_storage_error(error: BaseException | None) -> bool:
    """Return whether ``error``, or one that a library has wrapped in it, may pass by itself."""
    for _ in range(8):  # a chain of causes can have a cycle
        if isinstance(error, ConnectionError | TimeoutError):
            return True
        if isinstance(error, OSError) and error.errno not in OF_THE_SAMPLE:
            return True
        error = error and (error.__cause__ or error.__context__)
    return False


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
            say(f"{what}: skipped, {len(self._skipped)} of at most {self.max_damaged}")
