"""Finds the hard situations that a real job has met (``faultinject/_situations.py``) in the job's folder."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from faultinject._situations import Course, Injection, Recogniser, Situation

from .run_log import read_config, streamed_log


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
    except Exception:  # a fault may have left the logs in any state, and the test must go on to its verdict
        return None
    return course, recogniser.met(course, injections)
