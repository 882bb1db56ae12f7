"""Derives a job's ``JobConfig`` from the model, the environment and the arguments of the Trainer."""

import difflib
import hashlib
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
import torch
import torch.distributed as dist
import xxhash

from ftruntime.driver.compute_memory import host_pieces
from ftruntime.protocol.config import RETIRED, CatchUp, Ftar, JobConfig, load
from ftruntime.protocol.errors import ConfigError
from ftruntime.rank_memory import GRADIENT_VALUE_BYTES, default_held_bytes, most_chunk_bytes
from ftruntime.system.memory import host_bytes

from .arguments import ARGUMENT_OF
from .membership.environment import Environment
from .model.replica_collectives import gathered, largest_each
from .state.trainee import TorchTrainee

CHUNK_BYTES: Final = 1 << 20
DEVICE_CHUNK_BYTES: Final = 8 << 20
RANGE_BYTES: Final = 64 << 20  # of a state: five seconds at 100 Mbit/s
COMPARE_EVERY: Final = 100
FAST_DIGEST: Final = "x"  # begins the digest of a state of which some rank has used XXH3
BLAKE_BYTES: Final = 4 << 20
DEFAULTS: Final = {"stragglers": "ease", "compare_every": COMPARE_EVERY}


def job_config(
    me: Environment, trainee: TorchTrainee, more_buckets: Sequence[int], settings: Mapping[str, Any]
) -> JobConfig:
    """Return the job's configuration. ``settings`` override the defaults, and nested tables may be dicts.

    All ranks of the replica call it together. Raises ConfigError.
    """
    settings = dict(settings)
    if not isinstance(same_data := settings.pop("same_data", True), bool):  # the protocol does not know it
        raise ConfigError(f"same_data is {same_data!r}: give True or False")
    known = {*JobConfig.__struct_fields__, "same_data"} - RETIRED
    for name in settings.keys() - known:
        meant = "compare_every" if name == "checksum_every" else name  # stored jobs still show that key
        (close,) = difflib.get_close_matches(meant, known - ARGUMENT_OF.keys(), 1, 0)
        raise ConfigError(f"config has no setting {name!r}: did you mean {close!r}?")
    _check_agrees(settings, "replicas", me.replicas, f"the launcher's {me.replicas} replicas")
    _check_agrees(settings, "ranks_per_replica", me.ranks, f"the replica's {me.ranks} ranks")
    buckets = (*(GRADIENT_VALUE_BYTES * group.elements for group in trainee.groups), *more_buckets)
    largest = CHUNK_BYTES
    if not trainee.place.on_cpu:
        largest = min(DEVICE_CHUNK_BYTES, most_chunk_bytes(sum(buckets), Ftar().slots))
    chunk = min(largest, max(1024, max(buckets, default=0) // me.replicas // 16 * 16))
    ftar = settings.get("ftar", {})
    if not isinstance(ftar, Ftar):
        ftar = {"buckets": buckets, "chunk_bytes": chunk, "sums": _sums(me, trainee), **ftar}
    catching_up = settings.get("catch_up", {})
    sums = ftar.sums if isinstance(ftar, Ftar) else ftar["sums"]
    if sums in ("ftar", "nccl") and not (trainee.place.on_cpu or isinstance(catching_up, CatchUp)):
        # A tap would carry the sums through host memory and TCP, which is far slower than the ring.
        settings = {**settings, "catch_up": {"mode": "zeros", **catching_up}}
    # Each round that is kept for a catcher takes the memory of a gradient.
    settings = {"served_rounds": 4 if trainee.place.on_cpu else 1, **settings}
    config = load(
        {**DEFAULTS, "replicas": me.replicas, "ranks_per_replica": me.ranks, **settings, "ftar": ftar}
    )
    name = "recompute_every" if config.recompute_every else "duplicate_every"
    if getattr(config, name) and not (trainee.place.on_cpu or torch.are_deterministic_algorithms_enabled()):
        raise ConfigError(
            f"{name} is {getattr(config, name)}, but equal samples may give different results on "
            f"{trainee.place.device}: call torch.use_deterministic_algorithms(True), or set it to 0"
        )
    catch_up = _fitted(trainee, config.catch_up, sum(config.ftar.buckets))
    return msgspec.structs.replace(config, catch_up=catch_up)


def _check_agrees(settings: Mapping[str, Any], key: str, value: object, origin: str) -> None:
    """Raise ConfigError if ``settings`` set ``key`` to anything but ``value``, which ``origin`` has given."""
    if settings.get(key, value) != value:
        raise ConfigError(f"config has {key}={settings[key]!r}, which contradicts {origin}: remove it there")


def _sums(me: Environment, trainee: TorchTrainee) -> str:
    """Return the name of the all-reduce that sums gradients between replicas."""
    if me.sums == "ring" and not trainee.place.on_cpu:
        raise ConfigError("FTHSDP_SUMS is ring, which sums on the CPU: on a GPU choose ftar or nccl")
    return me.sums or ("ring" if trainee.place.on_cpu else "ftar")


def fallbacks(me: Environment, config: JobConfig, settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the paths that the job may take in place of FTAR: none if the user has chosen an all-reduce."""
    ftar = settings.get("ftar", {})
    if config.ftar.sums != "ftar" or me.sums or isinstance(ftar, Ftar) or "sums" in ftar:
        return ()
    # A shrunk replica runs two all-reduces on one GPU, where NCCL may deadlock.
    return ("nccl", "host") if me.layouts is None else ("host",)


def _fitted(trainee: TorchTrainee, given: CatchUp, gradient_bytes: int) -> CatchUp:
    """Return ``given``, fitted to all ranks of the replica.

    ``ranges``, the pieces in which a state is fetched, is raised if the largest state of any rank needs more.
    ``held_bytes`` covers as many steps as the rank with the least room can hold, because the leader counts
    the steps for all. If every rank can hold a whole window, it does not change.
    """
    share = host_bytes() // int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
    own_bytes = sum(map(len, trainee.state()))
    limit = given.held_bytes or default_held_bytes(share, own_bytes, gradient_bytes)
    size, minus_steps = largest_each(own_bytes, -(limit // gradient_bytes))
    held_bytes = given.held_bytes if -minus_steps > given.window else -minus_steps * gradient_bytes
    ranges = max(given.ranges, -(-size // RANGE_BYTES))
    return msgspec.structs.replace(given, ranges=ranges, held_bytes=held_bytes)


def state_digest(trainee: TorchTrainee, fast: bool = True) -> str:
    """Return a hash of the state at all ranks of the replica. Only replicas with equal hashes can join a job.

    XXH3 is twenty times as fast as BLAKE2b, by which releases up to 0.4 named their jobs. BLAKE2b is used
    without ``fast``, and for a small state, whose random numbers thus stay those of these releases.
    """
    views = trainee.state()
    fast = fast and sum(map(len, views)) > BLAKE_BYTES
    digest = xxhash.xxh3_128() if fast else hashlib.blake2b(digest_size=16)
    for part in views:
        for piece in host_pieces(trainee.place, part, None):
            digest.update(piece.data)
    if not dist.is_initialized():
        return FAST_DIGEST * fast + digest.hexdigest()
    kinds, digests = zip(*gathered((fast, digest.digest())), strict=True)
    return FAST_DIGEST * any(kinds) + hashlib.blake2b(b"".join(digests), digest_size=16).hexdigest()
