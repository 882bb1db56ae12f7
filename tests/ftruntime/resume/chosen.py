"""Asks where a job would continue."""

from pathlib import Path

from ftruntime.resume.first_checkpoint import find


def last_saved(place):
    """The checkpoint from which a launch would continue, if only ``place`` were left of its job."""
    found = find(place.parent, place).checkpoint
    return Path(found) if found else None
