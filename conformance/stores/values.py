"""Builds the heads and records of a small job, for tests of stores."""

from typing import Final

from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import Held, Record, Stance
from ftruntime.protocol.registry import genesis, register

CONFIG: Final = JobConfig(replicas=3, ranks_per_replica=2)
TTL: Final = 3600.0  # of leases that must not expire during a test


def record(replica: int, incarnation: int, round: int = 0) -> Record:
    return Record(MemberId(replica, incarnation), Held(0, "", (0,)), 0, round, Stance.RUNNING, ready=False)


def following(before: Head | None, number: int) -> Head:
    """Return the head ``before`` with one more incarnation registered. If ``before`` is None, return a job's
    first head."""
    return genesis(CONFIG) if before is None else register(CONFIG, before, number % 3, f"{number}", 0)[0]


def heads(count: int) -> list[Head]:
    """A head and its successors, each of which registers one more replica."""
    found = [genesis(CONFIG)]
    for number in range(count - 1):
        found.append(following(found[-1], number))
    return found


def cas(before: Head | None, after: Head) -> s.Cas:
    """A request to replace ``before`` with ``after``; ``before`` None expects an empty store."""
    expected = (0, 0) if before is None else before.order
    return s.Cas(*expected, after)
