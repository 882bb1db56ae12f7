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
    """Holds what a starting process has learnt about its job from the store and the checkpoint folder.

    run:       the job's current settings, if this host can read them
    running:   whether another replica has a lease
    stored:    whether the job is running and has a checkpoint or initial state to roll back to
    programs:  by replica, the fingerprint of the script (code, data, weights) that it last ran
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
    """Yield (replica, its published settings) for each record that matches the configuration of ``head``."""
    for record in records:
        with contextlib.suppress(zlib.error, msgspec.MsgspecError):
            run = msgspec.json.decode(unpacked(record.description), type=Run)
            if run.script is not None and head.job in run.config.digests():
                yield record.member.replica, run
