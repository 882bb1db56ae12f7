"""Decides by which *path* (``ftar``, ``nccl`` or ``host``) a ring sums its gradients (ftar/README.md).

Every member calls ``decide`` with the same findings of all members, and so gets the same answer. A *trial* is
a small all-reduce of known values. The whole ring tries a path first. If that fails, each pair of neighbours
tries it, which tells a bad host from a bad network, and from a fault that has passed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from ftruntime.protocol.ids import Replica

PATHS: Final = ("ftar", "nccl", "host")  # a ring only ever moves to a later one
MOST_TURNS: Final = 4 * len(PATHS)  # of trials: for each path the ring, and its pairs in up to three turns

Group: TypeAlias = tuple[Replica, ...]


class Trial(msgspec.Struct, frozen=True, array_like=True):
    """Names a trial of ``path`` by the replicas in ``group``, which are the whole ring or else a pair."""

    path: str
    group: Group
    is_ring: bool


class Result(msgspec.Struct, frozen=True, array_like=True):
    """How a trial has ended at one member. It has no ``error`` if it only stopped because another failed."""

    passed: bool
    error: str = ""
    wrong_sums: bool = False


class Findings(msgspec.Struct, frozen=True):
    """What one member knows.

    paths:       those that it may use, the best first; only one if the user has chosen
    gpu:         identifies its GPU in the job; "" if it has none, or that is unknown
    objections:  why paths would be slow or cannot run on its host
    chosen:      the path that has passed a trial at this member, if any
    doubts:      its last all-reduce with these members has failed, and the back end could not say at whom
    trains:      it has the job's state, and does not only send zeros
    """

    paths: tuple[str, ...]
    gpu: str = ""
    objections: dict[str, str] = {}
    chosen: str = ""
    results: dict[Trial, Result] = {}
    doubts: bool = False
    trains: bool = True


class Try(NamedTuple):
    """Asks for ``trials``, which have no member in common."""

    trials: tuple[Trial, ...]


class Use(NamedTuple):
    """Chooses ``path``. ``passed_over`` says why the better ones are not used, and ``fell_back`` that one of
    them has failed its trial. The replicas ``left_out`` cannot use it, because of ``error``."""

    path: str
    passed_over: tuple[str, ...] = ()
    fell_back: bool = False
    left_out: Group = ()
    error: str = ""


class NoPath(NamedTuple):
    """Says that no path has ever worked between these members, and why."""

    error: str


Ring: TypeAlias = Mapping[Replica, Findings]  # in the order of the ring


def decide(ring: Ring) -> Try | Use | NoPath:
    """Return what the members of ``ring``, at least two, do next."""
    settled = [one for one in ring.values() if one.chosen]
    if settled:
        latest = max(settled, key=lambda one: PATHS.index(one.chosen))
        paths = latest.paths[latest.paths.index(latest.chosen) :]
        if any(one.doubts for one in settled):
            return _find_culprits(ring, latest.chosen)
    else:
        paths = min((one.paths for one in ring.values()), key=len)
    reasons: list[str] = []
    fell_back = False
    for path in paths:
        if path != paths[-1] and (objection := _objection(ring, path)):
            reasons.append(objection)
            continue
        verdict = _judge(ring, path)
        if isinstance(verdict, Try):
            return verdict
        if isinstance(verdict, Use) and (path == paths[-1] or _can_spare(ring, verdict.left_out)):
            return verdict._replace(passed_over=tuple(dict.fromkeys(reasons)), fell_back=fell_back)
        reasons.append(verdict.error)
        fell_back = True
    if settled:
        return Use(paths[0], left_out=_untried(ring, paths[0]), error="; ".join(reasons))
    return NoPath("; ".join(reasons))


def _find_culprits(ring: Ring, path: str) -> Try | Use:
    """Try ``path`` anew at all members. It has worked, so it stays; at worst one member goes on alone."""
    verdict = _judge({replica: replace(one, chosen="") for replica, one in ring.items()}, path)
    return (
        Use(path, left_out=tuple(ring)[1:], error=verdict.error) if isinstance(verdict, NoPath) else verdict
    )


def _can_spare(ring: Ring, left_out: Group) -> bool:
    """Return False if only ``left_out`` train, since the others can catch up only in a ring with them."""
    return any(one.trains for replica, one in ring.items() if replica not in left_out)


def _untried(ring: Ring, path: str) -> Group:
    return tuple(replica for replica, one in ring.items() if one.chosen != path)


def _objection(ring: Ring, path: str) -> str:
    """Return why ``path`` is not worth a trial, or "". Neither a minority nor a newcomer decides that."""
    users: dict[str, Replica] = {}
    for replica, one in ring.items():
        if one.gpu and users.setdefault(one.gpu, replica) != replica:
            return f"replicas {users[one.gpu]} and {replica} share a GPU"
    objections = [one.objections[path] for one in ring.values() if path in one.objections]
    if 2 * len(objections) >= len(ring) == len(_untried(ring, path)):
        return objections[0]
    return ""


def _judge(ring: Ring, path: str) -> Try | Use | NoPath:
    if not (untried := _untried(ring, path)):
        return Use(path)
    whole = Trial(path, tuple(ring), is_ring=True)
    if _is_due(ring, whole):
        return Try((whole,))
    if _has_passed(ring, whole):
        return Use(path)
    if len(untried) == 1:
        return Use(path, left_out=untried, error=_error(ring, whole))
    pairs = [Trial(path, pair, is_ring=False) for pair in _neighbours(whole.group) if {*pair} & {*untried}]
    if due := tuple(_disjoint([pair for pair in pairs if _is_due(ring, pair)])):
        return Try(due)
    failed = [pair for pair in pairs if not _has_passed(ring, pair)]
    if not failed:
        corrupts = any(one.results[whole].wrong_sums for one in ring.values())
        return NoPath(_error(ring, whole)) if corrupts else Use(path)
    reached = {replica for pair in pairs if pair not in failed for replica in pair.group}
    isolated = tuple(replica for replica in untried if replica not in reached)
    network_is_split = any({*pair.group}.isdisjoint(isolated) for pair in failed)
    if network_is_split or 2 * len(isolated) >= len(ring) == len(untried):
        return NoPath(_error(ring, failed[0]))
    return Use(path, left_out=isolated, error=_error(ring, failed[0]))


def _neighbours(group: Group) -> list[Group]:
    return [group] if len(group) == 2 else list(zip(group, (*group[1:], group[0]), strict=True))


def _disjoint(trials: list[Trial]) -> Iterator[Trial]:
    busy: set[Replica] = set()
    for trial in trials:
        if busy.isdisjoint(trial.group):
            busy.update(trial.group)
            yield trial


def _is_due(ring: Ring, trial: Trial) -> bool:
    return any(trial not in ring[replica].results for replica in trial.group)


def _has_passed(ring: Ring, trial: Trial) -> bool:
    return all(ring[replica].results[trial].passed for replica in trial.group)


def _error(ring: Ring, trial: Trial) -> str:
    """Describe a failed trial by its most detailed error."""
    replica = max(trial.group, key=lambda one: len(ring[one].results[trial].error))
    return f"{trial.path} failed at replica {replica}: {ring[replica].results[trial].error}"
