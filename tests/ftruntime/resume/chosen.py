"""Asks where a job would continue."""

from pathlib import Path

from ftruntime.checkpoints.jobs import given_jobs
from ftruntime.checkpoints.object_path import location
from ftruntime.resume.choice import newest as newest_of
from ftruntime.resume.first_checkpoint import find


def last_saved(place):
    """The checkpoint from which a launch would continue, if only ``place`` were left of its job."""
    found = find(place.parent, place).checkpoint
    return Path(found) if found else None


def newest(path):
    """The newest intact checkpoint at or below ``path``, as ``--begin-with`` finds it."""
    return location(newest_of(given_jobs(path)))
