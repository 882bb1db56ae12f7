"""Decides by which *path* (``ftar``, ``nccl`` or ``host``) a ring sums its gradients (ftar/README.md).

Every member calls ``decide`` with the same findings of all members, and so gets the same answer. A *trial* is
a small all-reduce of known values. The whole ring tries a path first. If that fails, pairs try it, until it
is known which *parts* of the ring still reach each other. Then the first possible one of these is chosen:

1. The best path on the GPUs that works, or that fails only at some bad hosts, which are left out.
2. The best one that works for most members, if the network is split on all of them.
3. Host memory, unless the ring has a faster path that works for its largest part, and that part has the job's
   state. Members retry the faster paths from there.
4. The ring's present path, with the largest part that has the job's state.
"""

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from ftruntime.protocol.ids import Replica, Round

PATHS: Final = ("ftar", "nccl", "host")
MERGE_TURNS: Final = 6  # of trials between members that are not neighbours
MOST_TURNS: Final = (1 + 3 + MERGE_TURNS) * len(PATHS)  # the ring takes one, and its neighbours up to three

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
    host:        the name of its host
    since:       the last round in which it has accepted a choice, or 0
    retries:     it sums through host memory, and asks to try the faster paths again
    backs_off:   it has failed so many trials that it asks to be left out without one
    wrong_sums:  some trial has given it wrong sums, which another one might miss
    """

    paths: tuple[str, ...]
    gpu: str = ""
    objections: dict[str, str] = {}
    chosen: str = ""
    results: dict[Trial, Result] = {}
    doubts: bool = False
    trains: bool = True
    host: str = ""
    since: Round = 0
    retries: bool = False
    backs_off: bool = False
    wrong_sums: bool = False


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


class _Parts(NamedTuple):
    """The groups within which a path works, the best first, and the error between them."""

    groups: list[Group]
    error: str = ""


def decide(ring: Ring) -> Try | Use | NoPath:
    """Return what the members of ``ring``, at least two, do next."""
    willing = {replica: one for replica, one in ring.items() if not one.backs_off}
    working = [one.chosen for one in willing.values() if one.chosen and one.trains]
    if len(willing) == len(ring) or not working:
        return _decide(ring)
    decision = _decide(willing) if len(willing) > 1 else Use(working[0])
    if not isinstance(decision, Use):
        return decision
    left_out = tuple(replica for replica in ring if replica not in willing or replica in decision.left_out)
    return decision._replace(left_out=left_out, error=decision.error or "its last trials have failed")


def path_to_retry(ring: Ring) -> str:
    """Return the path whose trial shows that ``ring`` can leave host memory, or "" if there is no hope."""
    if any(one.wrong_sums for one in ring.values()):
        return ""
    paths = [path for path in _common_paths(ring) if path != "host"]
    return paths[-1] if paths and not _objection(_unsettled(ring), paths[-1]) else ""


def _decide(ring: Ring) -> Try | Use | NoPath:
    settled = [one for one in ring.values() if one.chosen]
    if not settled:
        return _choose(ring, _common_paths(ring))
    latest = max(settled, key=lambda one: (one.since, PATHS.index(one.chosen)))
    anew = _unsettled(ring)
    if any(one.doubts for one in settled):  # the path has worked, so it stays
        parts = _survey(anew, latest.chosen)
        return parts if isinstance(parts, Try) else _keep_state(ring, latest.chosen, parts)
    if latest.chosen == "host" and any(one.retries for one in settled) and (path := path_to_retry(ring)):
        if isinstance(parts := _survey(anew, path), Try):
            return parts
        if _serves_most(ring, parts):
            return _choose(anew, _common_paths(ring))
    return _choose(ring, latest.paths[latest.paths.index(latest.chosen) :])


def _choose(ring: Ring, paths: tuple[str, ...]) -> Try | Use | NoPath:
    """Apply the four rules to ``paths``. If a member has chosen already, the first is the present path."""
    is_settled = any(one.chosen for one in ring.values())
    reasons: dict[str, str] = {}
    failed: dict[str, _Parts] = {}

    def use(path: str, parts: _Parts) -> Use:
        better = paths[: paths.index(path)]
        passed_over = tuple(dict.fromkeys(reasons[other] for other in better))
        return _keep_state(ring, path, parts)._replace(
            passed_over=passed_over, fell_back=not failed.keys().isdisjoint(better)
        )

    for path in paths:
        if path != paths[-1] and (objection := _objection(ring, path)):
            reasons[path] = objection
            continue
        can_stay = is_settled and paths[0] in failed and _has_state(ring, failed[paths[0]].groups[0])
        if path == "host" and (can_stay or any(_serves_most(ring, parts) for parts in failed.values())):
            break
        if isinstance(parts := _survey(ring, path), Try):
            return parts
        if _fails_only_at_bad_hosts(ring, path, parts):
            return use(path, parts)
        reasons[path], failed[path] = parts.error, parts
    for path, parts in failed.items():
        if _serves_most(ring, parts):
            return use(path, parts)
    error = "; ".join(reasons.values())
    if not is_settled:
        return NoPath(error)
    return use(paths[0], failed.get(paths[0]) or _Parts(_connected(ring, paths[0], []), error))


def _keep_state(ring: Ring, path: str, parts: _Parts) -> Use:
    """Keep the best part that trains, since the others can catch up only in a ring with it."""
    kept = max(parts.groups, key=lambda group: _has_state(ring, group))
    return Use(path, left_out=tuple(replica for replica in ring if replica not in kept), error=parts.error)


def _fails_only_at_bad_hosts(ring: Ring, path: str, parts: _Parts) -> bool:
    """Return False if the network may never connect the parts, so that another path is worth a trial."""
    best, *others = parts.groups
    if not others:
        return True
    is_enough = _serves_most(ring, parts)
    if any(ring[replica].chosen == path for replica in best):
        # Members that have summed with the job before are cut off by a fault, not by the network's design.
        others = [group for group in others if not any(ring[replica].since for replica in group)]
        is_enough |= _has_state(ring, best) and all(len(group) < max(2, len(best)) for group in others)
    return is_enough and not any(_spans_hosts(ring, group) for group in others)


def _serves_most(ring: Ring, parts: _Parts) -> bool:
    """Whether the best part has the job's state, and most of the members or of their hosts."""
    best = parts.groups[0]
    hosts = {one.host for one in ring.values()}
    lost_hosts = {one.host for replica, one in ring.items() if replica not in best}
    return _has_state(ring, best) and (2 * len(best) > len(ring) or 2 * len(lost_hosts) < len(hosts))


def _has_state(ring: Ring, group: Group) -> bool:
    return any(ring[replica].trains for replica in group)


def _spans_hosts(ring: Ring, group: Group) -> bool:
    """Whether ``group`` has shown that its NICs work. Within a host, NCCL needs none."""
    return len({ring[replica].host for replica in group}) > 1


def _common_paths(ring: Ring) -> tuple[str, ...]:
    return min((one.paths for one in ring.values()), key=len)


def _unsettled(ring: Ring) -> Ring:
    return {replica: replace(one, chosen="") for replica, one in ring.items()}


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


# -- trials ------------------------------------------------------------------------------------


def _survey(ring: Ring, path: str) -> Try | _Parts:
    """Find the parts of ``ring`` on ``path``. Members that have chosen it are taken to reach each other."""
    whole = Trial(path, tuple(ring), is_ring=True)
    untried = _untried(ring, path)
    if untried and _is_due(ring, whole):
        return Try((whole,))
    if not untried or _has_passed(ring, whole):
        return _Parts([whole.group])
    pairs = _try_pairs(ring, path) if len(untried) > 1 else []
    if isinstance(pairs, Try):
        return pairs
    failed = [pair for pair in pairs if not _has_passed(ring, pair)]
    if pairs and not failed:
        if not any(one.results[whole].wrong_sums for one in ring.values()):
            return _Parts([whole.group])  # the fault has passed
        pairs = []
    groups = [part for group in _connected(ring, path, pairs) for part in _separate(ring, group, failed)]
    groups.sort(
        key=lambda group: (
            _spans_hosts(ring, group),
            len(group),
            _has_state(ring, group),
            not {*group} <= {*untried},
        ),
        reverse=True,
    )
    return _Parts(groups, _error(ring, failed[0] if failed else whole))


def _try_pairs(ring: Ring, path: str) -> Try | list[Trial]:
    """Return the next trials of pairs, or all of them once they have run. Neighbours come first. The replicas
    of a bad host may cut the ring into many pieces, which then try each other."""
    untried = set(_untried(ring, path))
    pairs = [Trial(path, pair, is_ring=False) for pair in _neighbours(tuple(ring)) if untried & {*pair}]
    if due := tuple(_disjoint([pair for pair in pairs if _is_due(ring, pair)])):
        return Try(due)
    for _ in range(MERGE_TURNS):
        failed = [pair for pair in pairs if not _has_passed(ring, pair)]
        bridges = [
            Trial(path, pair, is_ring=False) for pair in _bridges(_connected(ring, path, pairs), failed)
        ]
        if due := tuple(pair for pair in bridges if _is_due(ring, pair)):
            return Try(due)
        pairs += bridges
        if not bridges or not any(_has_passed(ring, pair) for pair in pairs):
            break  # each further turn on a dead network would cost a timeout
    return pairs


def _connected(ring: Ring, path: str, pairs: list[Trial]) -> list[Group]:
    """Return the connected components of ``ring``, the largest first."""
    settled = [replica for replica, one in ring.items() if one.chosen == path]
    groups: dict[Replica, Group] = {replica: (replica,) for replica in ring}
    for one, other in [
        *itertools.pairwise(settled),
        *(pair.group for pair in pairs if _has_passed(ring, pair)),
    ]:
        if groups[one] != groups[other]:
            merged = groups[one] + groups[other]
            groups.update(dict.fromkeys(merged, merged))
    return sorted(dict.fromkeys(groups.values()), key=len, reverse=True)


def _bridges(groups: list[Group], failed: list[Trial]) -> Iterator[Group]:
    """Yield disjoint pairs from ``groups`` that have not yet failed to reach each other."""
    index = {replica: at for at, group in enumerate(groups) for replica in group}
    apart = {frozenset(index[replica] for replica in pair.group) for pair in failed}
    free = [list(group) for group in groups]
    for one, other in itertools.combinations(range(len(groups)), 2):
        if free[one] and free[other] and frozenset((one, other)) not in apart:
            yield free[one].pop(), free[other].pop()


def _separate(ring: Ring, group: Group, failed: list[Trial]) -> Iterator[Group]:
    """Yield ``group`` without one end of each broken link within it, and each of those ends alone."""
    while ends := Counter(replica for pair in failed if {*pair.group} <= {*group} for replica in pair.group):
        worst = max(ends, key=lambda end: (not ring[end].chosen, not ring[end].trains, ends[end], end))
        group = tuple(replica for replica in group if replica != worst)
        yield (worst,)
    yield group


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
