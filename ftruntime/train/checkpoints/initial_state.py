"""Replicas that were initialised differently begin with the state of the first, so no seed is needed.

A job keeps its initial state as a checkpoint anyway. The first replica to have written one claims it for the
job, and the others load it unless they hold the same. In the folder of checkpoints:

    starts/KEY/N/claim.json    names that checkpoint. KEY: the job's name, token, replicas and tensors
    starts/KEY/N/REPLICA-LIFE  one for each process start that has used the claim

No job has the same life twice. A process that finds its own is therefore of a new job, and goes on to N + 1.
Safety does not depend on any of this: the store admits only replicas with equal states.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import delete, durable
from ftruntime.formats import refusal_of_json
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import gathered
from ftruntime.train.state.trainee import TorchTrainee

from .dcp_storage import TorchShelf
from .restore import copy_of, load_tensors

FORMAT: Final = 1
INITIAL: Final = "initial"


class Claim(msgspec.Struct):
    """``folder``: of the job, in the folder of checkpoints."""

    folder: str
    replica: int
    format: int = FORMAT


def adopt_initial_state(trainee: TorchTrainee, me: Environment, job: str, shelf: TorchShelf) -> bool:
    """Whether ``trainee`` was given the tensors of another replica. ``shelf``: that of its own state.

    All ranks of the replica call it together. Raises ConfigError.
    """
    checkpoints, own = shelf.folder.parent, Claim(shelf.folder.name, me.replica)
    shapes = [(part.name, tuple(part.tensor.shape)) for part in trainee.content.parts]
    key = hashlib.blake2b(repr((job, me.token, me.replicas, me.ranks, shapes)).encode(), digest_size=8)
    try:
        file = Path(_at_first_rank(me, lambda: str(_enter(checkpoints / "starts" / key.hexdigest(), me))))
        content = _at_first_rank(me, lambda: file.read_text() if file.exists() else "")
        if not content:
            new = not shelf.folder.exists()
            shelf.write(INITIAL, copy_of(trainee))
            content = _at_first_rank(me, lambda: _claim(file, own))
            if new and me.position == 0 and _decoded(file, content).folder != own.folder:
                delete(shelf.folder)
    except OSError as error:
        say(f"replica {me.replica} cannot share its initial state, so all replicas need one seed: {error}")
        return False
    claim = _decoded(file, content)
    if claim.folder == own.folder:
        return False
    path = checkpoints / claim.folder / INITIAL
    try:
        load_tensors(trainee, path, me.position, me.ranks)
    except BadCheckpoint as error:
        raise ConfigError(f"replica {me.replica} needs the job's initial state: restore {error}") from None
    if me.position == 0:
        say(f"replica {me.replica} takes the job's initial state, made by replica {claim.replica}: {path}")
    return True


def _at_first_rank(me: Environment, act: Callable[[], str]) -> str:
    """Every rank gets its result, or its OSError."""
    result: str | OSError
    try:
        result = act() if me.position == 0 else ""
    except OSError as error:
        result = error
    result = gathered(result)[0]
    if isinstance(result, OSError):
        raise result
    return result


def _enter(starts: Path, me: Environment) -> Path:
    """Note this life; returns where the claim of its job is, or will be."""
    newest, life = (
        max((int(path.name) for path in starts.glob("[0-9]*")), default=0),
        f"{me.replica}-{me.life}",
    )
    folder = starts / str(newest + (starts / str(newest) / life).exists())
    durable(folder / life)
    return folder / "claim.json"


def _claim(file: Path, own: Claim) -> str:
    """The claim that holds. A link fails where the name exists, so the first one does."""
    offer = file.with_name(f"offer-{own.replica}")
    durable(offer, msgspec.json.encode(own))
    with contextlib.suppress(FileExistsError):
        os.link(offer, file)
    offer.unlink()
    return file.read_text()


def _decoded(file: Path, content: str) -> Claim:
    if why := refusal_of_json(content.encode(), FORMAT):
        raise ConfigError(f"{file}: {why}")
    try:
        return msgspec.json.decode(content, type=Claim)
    except msgspec.MsgspecError as error:
        raise ConfigError(
            f"{file} is damaged ({error}): restore it, or delete it if the script seeds"
        ) from None
