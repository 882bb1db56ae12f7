"""Finds the hard situations (``faultinject/_situations.py``) that a dry run has met."""

import contextlib
from collections.abc import Iterator
from typing import Any

import msgspec

from faultinject import kind_of
from faultinject._situations import Injection, Recogniser
from faultinject.journals.run_log import read_config
from faultinject.live.injector import has_acted, struck_file
from faultinject.run_faults import KILLS_A_RANK, KILLS_THE_JOB

from ._story import Injected
from .faults import script_steps
from .settings import DryRunSettings

ACT_AT_ONSET = (*KILLS_A_RANK, *KILLS_THE_JOB, "notice", "pause", "store_restart")


def reach_of(dry_run: DryRunSettings, recogniser: Recogniser) -> dict[str, Any]:
    """Return the summary's keys ``course`` and ``situations``. ``recogniser`` has read the job's log."""
    course = recogniser.course(read_config(dry_run.folder), script_steps(dry_run.folder))
    counts = recogniser.met(course, list(_injections(dry_run)))
    return {
        "course": msgspec.to_builtins(course),
        "situations": {each.value: counts[each] for each in course.can_meet()},
    }


def _injections(dry_run: DryRunSettings) -> Iterator[Injection]:
    for index, kind in enumerate(map(kind_of, dry_run.faults)):
        if kind in ACT_AT_ONSET or has_acted(dry_run.folder, index):
            with contextlib.suppress(OSError, msgspec.MsgspecError):
                content = struck_file(dry_run.folder, index, "anywhere").read_bytes()
                injected = msgspec.json.decode(content, type=Injected)
                yield Injection(kind, injected.point, injected.step)
