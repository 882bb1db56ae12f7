"""Corrects the end of a job whose custom sampler no longer has the length that was counted.

Restarts reuse the count (``Run.counted``), since counting runs through all epochs. But a file that nobody
watches may change the later ones. The protocol cannot move the end within a run. So all replicas leave before
the same step, the last one saves, and a marker makes their next start count again and begin a new run.
"""

import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.deadline import JOIN_S, request, within
from ftruntime.driver.process import AGAIN
from ftruntime.observe import say
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.replica_collectives import at_first_rank


def is_miscounted(checkpoints: Path, key: str, counted: Mapping[str, int]) -> bool:
    """Whether the job with ``key`` has found ``counted`` to be wrong."""
    try:
        return within(JOIN_S, _marker(checkpoints, key, counted).exists)
    except OSError:  # the job finds it again
        return False


def restart_to_count(me: Environment, key: str, counted: Mapping[str, int]) -> NoReturn:
    """Mark ``counted`` as wrong, and exit. All ranks of the replica must call it. Raises OSError."""
    if (checkpoints := me.checkpoints) is not None:
        at_first_rank(me.position, lambda: request(lambda: durable(_marker(checkpoints, key, counted))))
    if me.position == 0:
        then = "restarts to correct its end" if launched() else "exits: resume it, which corrects its end"
        say(f"the sampler's epochs no longer have {sum(counted.values())} items, so the job saves and {then}")
    raise SystemExit(AGAIN)


def _marker(checkpoints: Path, key: str, counted: Mapping[str, int]) -> Path:
    return checkpoints / "starts" / f"miscounted-{zlib.crc32(repr((key, counted)).encode()):08x}"
