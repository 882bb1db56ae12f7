"""Finds the hard situations that a real job has met (``faultinject/_situations.py``) in the job's folder."""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from conformance.checker import BadEntry, CorruptLog
from faultinject._situations import Course, Injection, Recogniser, Situation
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import DamagedLog, StoreUnavailable

from .run_log import read_config, streamed_log

UNREADABLE = (
    OSError,
    sqlite3.Error,
    msgspec.MsgspecError,
    BadEntry,
    CorruptLog,
    DamagedLog,
    StoreUnavailable,
    ConfigError,
)


def situations_in(
    folder: Path, injections: Sequence[Injection] = (), steps: int = 0
) -> tuple[Course, Counter[Situation]] | None:
    """Return the course of the job in ``folder``, and how often it has met each situation. Return None if its
    logs cannot be read, as after some faults of the disk or the store.

    steps: the length of the script, if the job has not ended there
    """
    recogniser = Recogniser()
    try:
        for entry in streamed_log(folder):
            recogniser.read(entry)
        course = recogniser.course(read_config(folder), steps)
    except UNREADABLE:
        return None
    return course, recogniser.met(course, injections)
