"""Decides which ranks hold a replica up, from what each of its ranks is doing (docs/operate.md).

Most ranks of a hung replica only wait, and their stack traces mislead: the CPU runs ahead of the GPU, and
pipeline stages differ anyway. So the collectives' sequence numbers decide. The first rule that names a rank
applies:

    evidence                                                              the rank
    --------------------------------------------------------------------  ----------------------------------
    it sends no reports                                                   is frozen, or holds the GIL
    it waits for nobody, and others wait in a collective that it has      hangs in Python, or has skipped it
    not reached
    it waits in a collective, and a peer has finished a later one         has a stuck device
    it alone has called another operation where two or more others wait   has skipped a collective
    all others wait in one collective, and it alone waits in another      has skipped a collective
    only ranks of its host, at one line, are busy and wait for nobody     hangs between two messages
    CUDA blocks calls on its host alone, and no other rank is busy        has a stuck driver

A ``Survey`` describes a subtree of ranks in bounded size. It keeps the likeliest suspects, and the counts of
a bounded number of process groups. The leader asks for the groups of its suspects, so that these are kept.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, TypeAlias

import msgspec

from ftruntime.protocol.ids import Position

SUSPECTS: Final = 16  # of each kind in a survey
GROUPS: Final = 128  # in a survey: enough for all suspects in four dimensions
NAMED: Final = 4  # further culprits in a line
# No member finishes these before all have begun. The root of a broadcast does.
MUTUAL: Final = ("all", "reduce_scatter", "barrier")

Group: TypeAlias = tuple[str, str]  # a process group's kind, such as "nccl mesh_tp", and its name
Collective: TypeAlias = tuple[Group, int, str]  # with its number in the group, and its operation


class Activity(msgspec.Struct, frozen=True, array_like=True):
    """Describes what one rank is doing.

    doing:       a description for people; "" if the rank's threads are idle
    place:       the line of Python at which the rank is busy
    waits:       whether it waits for other ranks, in ``collective`` or for a message
    collective:  the oldest collective that it has not finished
    since_ns:    when it began ``collective``. Clocks differ, so this is only used to choose ranks to examine
    reached:     for each of its process groups, the number of the last collective that it has begun
    finished:    for each of its process groups, the number up to which it has finished every collective
    blocked:     whether CUDA blocks its calls, so that its collectives are unknown; it may wait in one
    """

    position: Position
    host: str
    doing: str = ""
    place: str = ""
    waits: bool = False
    collective: Collective | None = None
    since_ns: int = 0
    reached: dict[Group, int] = {}
    finished: dict[Group, int] = {}
    blocked: bool = False


class Survey(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Summarises what a subtree of a replica's ranks is doing, so the leader can find the cause of a hang.

    late:      whether any of the ranks has been busy or silent for too long
    unseen:    how many ranks were not examined, because no rank was late
    busy:      how many ranks have a busy thread and wait for no other rank
    silent:    the first few ranks that send no reports
    free:      the first few ranks that wait for no other rank
    oldest:    the few ranks that have waited longest in a collective
    waits:     how many ranks wait in each collective
    finished:  for each process group, the number of the last collective that any member has finished
    blocked:   the first few ranks whose CUDA calls are blocked
    prompt:    a line about the first rank that is at a debugger's prompt, or ""
    """

    late: bool = False
    unseen: int = 0
    busy: int = 0
    silent: tuple[Activity, ...] = ()
    free: tuple[Activity, ...] = ()
    oldest: tuple[Activity, ...] = ()
    waits: dict[Collective, int] = {}
    finished: dict[Group, int] = {}
    blocked: tuple[Activity, ...] = ()
    prompt: str = ""


class Holdup(msgspec.Struct, frozen=True, array_like=True):
    """Says why a replica makes no progress. ``culprits`` are the positions to blame, if any are known.
    ``line`` is a sentence without its subject, such as "waits for rank 5: ..."."""

    culprits: tuple[Position, ...]
    line: str


def prompt_line(position: Position, place: str) -> str:
    return f"waits for rank {position}, which is at a debugger's prompt" + (place and f" in {place}")


def survey_of(rank: Activity, late: bool) -> Survey:
    """Return the activity summary of a single ``rank``, which is ``late`` if it has been busy too long."""
    if not rank.waits:
        return Survey(late, busy=int(bool(rank.doing)), free=(rank,), finished=rank.finished)
    if rank.collective is None:
        return Survey(late, finished=rank.finished, blocked=(rank,) if rank.blocked else ())
    return Survey(late, oldest=(rank,), waits={rank.collective: 1}, finished=rank.finished)


def merge(surveys: Collection[Survey], asked: Collection[Group] = ()) -> Survey:
    """Merge the activity summaries of several sets of ranks into one of bounded size. If there are too many
    process groups to keep the collective counts of all, those in ``asked`` are kept first."""
    if all(survey == Survey(unseen=survey.unseen) for survey in surveys):  # as in each healthy second
        return Survey(unseen=sum(survey.unseen for survey in surveys))
    waits: Counter[Collective] = Counter()
    finished: dict[Group, int] = {}
    for survey in surveys:
        waits.update(survey.waits)
        for group, number in survey.finished.items():
            finished[group] = max(number, finished.get(group, 0))
    kept = set(sorted(finished, key=lambda group: (group not in asked, group))[:GROUPS])
    silent = sorted((rank for one in surveys for rank in one.silent), key=lambda rank: rank.position)
    free = sorted((rank for one in surveys for rank in one.free), key=lambda r: (not r.doing, r.position))
    oldest = sorted((rank for one in surveys for rank in one.oldest), key=lambda rank: rank.since_ns)
    return Survey(
        late=any(survey.late for survey in surveys),
        unseen=sum(survey.unseen for survey in surveys),
        busy=sum(survey.busy for survey in surveys),
        silent=tuple(silent[:SUSPECTS]),
        free=tuple(free[:SUSPECTS]),
        oldest=tuple(oldest[:SUSPECTS]),
        waits={collective: count for collective, count in waits.items() if collective[0] in kept},
        finished={group: finished[group] for group in kept},
        blocked=tuple(rank for one in surveys for rank in one.blocked)[:SUSPECTS],
        prompt=next((one.prompt for one in surveys if one.prompt), ""),
    )


def groups_of_suspects(survey: Survey) -> tuple[Group, ...]:
    """Return the process groups of the ranks suspected of causing a hang. ``holdup`` needs to know how many
    collectives each of these groups has finished."""
    groups = {group for rank in survey.free for group in rank.reached}
    groups |= {rank.collective[0] for rank in survey.oldest if rank.collective is not None}
    return tuple(sorted(groups)[:GROUPS])


def holdup(survey: Survey, ranks: int) -> Holdup | None:
    """Diagnose which ranks cause a replica of ``ranks`` ranks to hang, from the ``survey`` of their activity.
    Return None while some ranks are yet to be examined."""
    if survey.silent:
        return _naming([(rank, "") for rank in survey.silent])
    if survey.unseen:
        return None
    for rule in (_missing(survey), _stuck(survey), _out_of_step(survey), _astray(survey, ranks)):
        if found := list(rule):
            return _naming(found)
    busy = [rank for rank in survey.free if rank.doing]
    # If all ranks are busy by themselves, as in a slow step, none of them holds another up.
    stands_out = survey.busy < ranks or ranks == 1
    if stands_out and len(busy) == survey.busy and len({(rank.host, rank.place) for rank in busy}) == 1:
        return _naming([(rank, "") for rank in busy])
    blocked = survey.blocked
    if not survey.busy and len(blocked) < min(SUSPECTS, ranks) and len({rank.host for rank in blocked}) == 1:
        return _naming([(rank, "its CUDA driver does not answer") for rank in blocked])
    example = next(iter((*busy, *survey.oldest)), None)
    more = f"; at rank {example.position} {example.doing}" if example is not None and example.doing else ""
    return Holdup((), f"waits for its own ranks, and the evidence names none of them{more}")


def unexplained_silence(survey: Survey, is_compiled: bool) -> Holdup:
    """Describe a replica whose silent ranks may only be waiting for their GPUs, and blame no rank."""
    silent = survey.silent[0]
    line = f"hears nothing from rank {silent.position} on host {silent.host}, which may only wait for its GPU"
    if busy := next((rank for rank in survey.free if rank.doing), None):
        line += f"; at rank {busy.position} {busy.doing}"
    if is_compiled:
        line += "; with TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER=0 a rank that waits can still save"
    return Holdup((), line)


def _missing(survey: Survey) -> Iterable[tuple[Activity, str]]:
    for rank in survey.free:
        for group, number, operation in survey.waits:
            if rank.reached.get(group, number) < number:
                yield rank, f"it has not reached {operation} number {number}"
                break


def _stuck(survey: Survey) -> Iterable[tuple[Activity, str]]:
    for rank in survey.oldest:
        assert rank.collective is not None
        group, number, operation = rank.collective
        if any(word in operation for word in MUTUAL) and survey.finished.get(group, 0) > number:
            yield rank, f"its device has not finished {operation} number {number}, which its peers are past"


def _out_of_step(survey: Survey) -> Iterable[tuple[Activity, str]]:
    for rank in survey.oldest:
        assert rank.collective is not None
        others = {other: count for other, count in survey.waits.items() if other[:2] == rank.collective[:2]}
        if others.pop(rank.collective, 0) == 1 and len(others) == 1:
            ((usual, count),) = others.items()
            if count > 1:
                yield rank, f"it has called {rank.collective[2]} where {count} ranks have called {usual[2]}"


def _astray(survey: Survey, ranks: int) -> Iterable[tuple[Activity, str]]:
    """Yield a rank that waits in a different collective than all other ranks, with the reason. The rank is
    not blamed if other process groups of the same kind have finished that collective. The collective is then
    a regular one, and the rank's only peer has skipped it.
    """
    crowded = [collective for collective, count in survey.waits.items() if count == ranks - 1 > 1]
    for rank in survey.oldest if crowded else ():
        assert rank.collective is not None
        own, number, operation = rank.collective
        twins = [last for group, last in survey.finished.items() if group[0] == own[0] and group != own]
        is_usual = any(last >= number for last in twins)
        if rank.collective != crowded[0] and not is_usual:
            yield rank, f"it has gone astray in {operation} number {number}, and all others wait elsewhere"


def _naming(found: list[tuple[Activity, str]]) -> Holdup:
    found = sorted(found, key=lambda one: one[0].position)
    (first, evidence), *others = found
    line = f"waits for rank {first.position}: {first.doing or 'it has ended its step'}, on host {first.host}"
    if others:
        named = ", ".join(f"{rank.position} on {rank.host}" for rank, _ in others[:NAMED])
        line += f"; also for rank {named}" + (" and more" if len(others) > NAMED else "")
    if evidence:
        line += f"; {evidence}"
    return Holdup(tuple(rank.position for rank, _ in found), line)
