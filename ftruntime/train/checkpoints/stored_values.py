"""Lets an adapter read the values that it stored in a job's state, before it builds its loader and
schedule."""

import os
from functools import partial

from ftruntime.checkpoints import BadCheckpoint, folder_of
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.runs import read_run
from ftruntime.train.membership.environment import Environment, environment, job_name, new_job_id
from ftruntime.train.membership.life_numbers import read_store
from ftruntime.train.membership.restarts import Request, Restarts
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.replica_collectives import at_first_rank


def stored_values(name: str, job: str = "job") -> list[dict[str, str]]:
    """Return the values that the script gave in the dict ``state[name]``, each as its ``repr``.

    There is one dict for each earlier launch or phase from whose checkpoints the job may continue, and none
    in a new job. All ranks of a replica call it together, before the Trainer exists. Give the same ``job`` as
    the Trainer will get. Raises ConfigError.
    """
    return values_for(None, name, job)


def values_for(request: Request | None, name: str, job: str) -> list[dict[str, str]]:
    """Return ``stored_values`` for a Trainer that will get an adapter's ``request``."""
    job = job_name(job)
    scripts = partial(_scripts, job) if launched() else partial(_script_to_continue, Restarts(job, request))
    prefix = f"{name}."
    found = (
        {key.removeprefix(prefix): text for key, text in script.items() if key.startswith(prefix)}
        for script in at_first_rank(int(os.environ.get("RANK", "0")), scripts)
    )
    return list(filter(None, found))


def _script_to_continue(restarts: Restarts) -> list[dict[str, str]]:
    try:
        path = restarts.look().checkpoint
        run = read_run(location(path).parent) if path else None
    except OSError, BadCheckpoint:  # the Trainer reports it
        return []
    return [run.script] if run and run.script else []


def _scripts(job: str) -> list[dict[str, str]]:
    me = environment()
    try:
        saved = () if me.checkpoints is None else me.checkpoints.glob("*/step-*")
        runs = list(filter(None, map(read_run, sorted({path.parent for path in saved}, key=str))))
        given = None if me.begin_with is None else read_run(me.begin_with.parent)
        job_id = _job_id(me, job) if runs else ""
    except OSError, BadCheckpoint:  # the Trainer reports it, or joins without the folder
        return []
    # Jobs may share the folder. One that has saved nothing under its id may continue a run that had none.
    own = [run for run in runs if run.job_id == job_id]
    earlier = [run for run in runs if not run.job_id] if given is None else [given]
    return [run.script for run in own or earlier if run.script]


def _job_id(me: Environment, job: str) -> str:
    """Return the id that the Trainer will give the job. Under torchrun, only the store may know it."""
    if me.job_id:
        return me.job_id
    assert me.checkpoints is not None, "the id is needed only to choose among stored runs"
    head = read_store(me, job)[0].head
    run = None if head is None else read_run(folder_of(me.checkpoints, head.chain[0].lineage))
    if run is not None and run.job_id:
        return run.job_id
    return new_job_id(me, job)
