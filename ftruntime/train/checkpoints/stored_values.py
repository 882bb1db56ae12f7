"""Tells an adapter what it has noted in a stored job, before it makes the job's loader and schedule."""

from __future__ import annotations

import os

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.runs import read_run
from ftruntime.train.membership.environment import environment
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.replica_collectives import at_first_rank


def stored_values(name: str) -> list[dict[str, str]]:
    """Return the values that the script gave in the dict ``state[name]``, each as its ``repr``.

    There is one dict for each earlier launch or phase from whose checkpoints the job may continue, and none
    in a new job. All ranks of a replica call it together, before the Trainer exists. Raises ConfigError.
    """
    if not launched():
        return []
    prefix = f"{name}."
    found = (
        {key.removeprefix(prefix): text for key, text in script.items() if key.startswith(prefix)}
        for script in at_first_rank(int(os.environ.get("RANK", "0")), _scripts)
    )
    return list(filter(None, found))


def _scripts() -> list[dict[str, str]]:
    me = environment()
    folders = set() if me.begin_with is None else {me.begin_with.parent}
    try:
        if me.checkpoints is not None:
            folders |= {checkpoint.parent for checkpoint in me.checkpoints.glob("*/step-*")}
        runs = [read_run(folder) for folder in sorted(folders, key=str)]
    except (OSError, BadCheckpoint):  # the Trainer reports it, or joins without the folder
        return []
    return [run.script for run in runs if run is not None and run.script]
