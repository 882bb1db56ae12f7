"""Holds the values of ``job.share`` until an update has brought them to all replicas."""

from collections import Counter, deque
from collections.abc import Collection, Mapping

from ftruntime.driver.worker import Purpose, Work
from ftruntime.protocol.config import JobConfig


class SharedValues:
    """Queues the values given to ``job.share``, by name. Each attempt at a step sends the oldest value of
    each queue to the other replicas along with its loss, until an attempt commits.

    A value is usually computed in ``job.pause()``, while the other replicas train on. That attempt is then
    discarded, so a later one must send the value.
    """

    def __init__(self) -> None:
        self._queues: dict[str, deque[float]] = {}
        self._sent: dict[str, float] = {}
        self._sent_at = -1  # the step of the attempt that carried them
        self._added = Counter[str]()  # how many of each queue's newest values belong to the present work
        self._replaceable: set[str] = set()  # the names for which those come from a discarded run

    def begin_run(self, is_repeat: bool) -> None:
        """Begin a run of the body. A repeat replaces only the values that it shares again, because it leaves
        out what stands under ``step.due``."""
        if not is_repeat:
            self._added.clear()
        self._replaceable = set(self._added)

    def add(self, values: Mapping[str, float]) -> None:
        """Queue ``values``, in place of any that a discarded run of the same work has given."""
        for name, value in values.items():
            queue = self._queues.setdefault(name, deque())
            if name in self._replaceable:
                self._replaceable.remove(name)
                for _ in range(self._added.pop(name)):
                    queue.pop()
            queue.append(value)
            self._added[name] += 1

    def for_attempt(self, work: Work, config: JobConfig) -> dict[str, float]:
        """Return the values to send with ``work``. If a step is computed twice as a check, both passes get
        the same values."""
        if work.purpose not in (Purpose.STEP, Purpose.FIRST_PASS):
            return {}
        if work.purpose is Purpose.FIRST_PASS or not config.duplicates(work.step):
            self._sent = {name: queue[0] for name, queue in self._queues.items() if queue}
            self._sent_at = work.step
        return self._sent

    def committed(self, step: int, names: Collection[str]) -> None:
        """Drop the sent values of ``names`` from the queues, now that ``step`` has committed with them."""
        if step == self._sent_at:
            for name in self._sent.keys() & names:
                self._queues[name].popleft()
            self._sent = {}
