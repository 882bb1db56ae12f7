"""Ends a new job at its start if its replicas have different data, as from an unseeded ``torch.randn``, or
if their datasets' own generators draw the same numbers."""

import contextlib
import zlib
from pathlib import Path

import msgspec

from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.notes import create_note, read_note
from ftruntime.health.failure_record import DATA_DIFFERS, FailureRecord, write_failure
from ftruntime.protocol.description import Program, differing
from ftruntime.train.checkpoints.initial_state import mark_start
from ftruntime.train.feeds import Feed
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import MisfitError, job_refusal
from ftruntime.train.model.replica_collectives import at_first_rank
from ftruntime.train.runs.script_program import UNSEEDED


class _FirstData(msgspec.Struct):
    order: str
    samples: dict[str, str]
    replica: int = 0
    draws: str = ""


def check_first_data(
    me: Environment, checkpoints: Path, job: object, own: Program, feed: Feed, is_strict: bool
) -> None:
    """Raise MisfitError if a replica that was launched with this one has other data. ``job`` identifies the
    job and its phase. ``is_strict`` is false in a job of 0.11 or earlier. All its ranks must call it."""
    # The restart count and the source are in the key, so that a mended script is not held to its old data.
    key = zlib.crc32(repr((job, me.life, sorted(own.files.items()))).encode())

    draws = at_first_rank(me.position, feed.own_draws) if is_strict else ""

    def read_first() -> _FirstData | None:
        file = mark_start(checkpoints / "starts" / f"data-{key:08x}", me).with_name("data.json")
        create_note(file, _FirstData(own.order, own.data, me.replica, draws))
        return read_note(file, _FirstData)

    first = None
    with contextlib.suppress(OSError):  # the protocol also keeps replicas with other data apart
        first = at_first_rank(me.position, lambda: within(JOIN_S, read_first))
    if first is None:
        return
    # The script's own dataset may augment by replica. The self-test reports that.
    samples = [] if own.own_data else differing(own.data, first.samples)
    if samples or own.order != first.order:
        what = samples[0] if samples else "its size, content, order or seed"
        reason = f"the data differs between the replicas ({what}). {feed.seed_advice}{UNSEEDED}"
        write_failure(FailureRecord(0, DATA_DIFFERS, reason))
        raise MisfitError(reason)
    if draws and draws == first.draws and first.replica != me.replica:
        raise job_refusal(
            f"a generator of {type(feed.maker).__name__} draws the same numbers in every replica: draw from "
            "the global generators of torch, NumPy or random, which the Trainer seeds for each batch; "
            'config={"same_data": False} accepts it'
        )
