"""Holds what a starting process knows about its job, and reads run settings from the store's records."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from ftruntime.checkpoints.runs import Run
from ftruntime.protocol.description import Program, unpacked
from ftruntime.protocol.head import Head
from ftruntime.protocol.record import Record


class Found(NamedTuple):
    """The job as a starting process finds it.

    run:      the description of the head's run, if this host can read one
    running:  whether another replica has a lease
    stored:   whether the run has a state in its storage, to which it could go back
    programs: what each replica's last life in the run has said of its script
    """

    head: Head | None = None
    run: Run | None = None
    running: bool = False
    stored: bool = False
    programs: Mapping[int, Program] = {}


def published(head: Head, records: Iterable[Record]) -> Run | None:
    """Return the settings of the current run (that of ``head``) from the replicas' ``records``, or None."""
    return next((run for _, run in all_published(head, records)), None)


def all_published(head: Head, records: Iterable[Record]) -> Iterator[tuple[int, Run]]:
    """Yield each replica whose record describes the run of ``head``, with that description."""
    for record in records:
        with contextlib.suppress(zlib.error, msgspec.MsgspecError):
            run = msgspec.json.decode(unpacked(record.description), type=Run)
            if run.script is not None and head.job in run.config.digests():
                yield record.member.replica, run
