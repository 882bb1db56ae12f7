"""Asks where a job would continue."""

from pathlib import Path

from ftruntime.resume.choice import choose
from ftruntime.resume.first_checkpoint import launch_facts


def last_saved(place):
    """The checkpoint from which a launch would continue, if only ``place`` were left of its job."""
    found = choose(*launch_facts(place.parent, place)).checkpoint
    return Path(found) if found else None
