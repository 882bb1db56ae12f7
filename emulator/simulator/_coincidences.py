"""Draws faults that meet at a moment which independent draws reach in under one history of a thousand."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from faultinject.onsets import spread
from faultinject.vocabulary import JOB_KINDS, KINDS

from .history import Habit, History, Injection, Launch


def draw_coincidence(r: Random, history: History) -> History:
    """Return the job of ``history`` with a single launch, and other faults."""
    last = history.launches[-1]
    launch = Launch(r.randint(14, 20), "nodes", last.replicas, last.ranks, last.hosts, spares=r.randrange(2))
    settings = {name: value for name, value in history.settings.items() if name != "min_replicas"}
    history = replace(history, launches=(launch,), settings=settings, step_s=spread(r, 0.1, 3))
    history = replace(history, save_s=min(history.save_s, 5.0), start_s=0.0, compile_s=0.0)
    history = replace(history, fetch_s=0.0, replay_s=0.0)
    can_share_state = history.script == "trainer" and launch.replicas > 1
    with_peers = [_writer_loses_the_storage, _hang_follows_a_pause] * (4 * can_share_state)
    with_trainer = [_error_meets_cleanup, _error_meets_cleanup, _hook_fails] * (
        2 * (history.script == "trainer")
    )
    return r.choice((*_ANY_JOB, *with_peers, *with_trainer))(r, history)


def injection_of(kind: str, follows: bool = False, calls: int = 0, **fields: Any) -> Injection:
    make: Callable[..., Any] = (KINDS | JOB_KINDS)[kind]
    return Injection(make(**fields), follows, calls)


def _with(history: History, *faults: Injection, **changes: Any) -> History:
    return replace(history, launches=(replace(history.launches[0], faults=faults, **changes),))


def _interruption(
    r: Random, replica: int, first_s: float, last_s: float, launcher_weight: int = 1
) -> Injection:
    """Draw a fault that follows another, and makes the launcher lose sight of ``replica``."""
    brief = {"duration": spread(r, 2, 7)}
    choices: list[tuple[str, dict[str, Any]]] = [("launcher_killed", {})] * launcher_weight
    kind, fields = r.choice([*choices, ("store_restart", brief), ("pause", {"host": (replica, 0), **brief})])
    return injection_of(kind, True, at=round(r.uniform(first_s, last_s), 1), **fields)


def _hang_is_interrupted(r: Random, history: History) -> History:
    """The launcher loses sight of a hang, during the training or after the others have finished it."""
    replica = r.randrange(history.launches[0].replicas)
    hang = injection_of("hang", point="compute.launch", step=r.randint(3, 5), rank=(replica, 0))
    return _with(history, hang, _interruption(r, replica, 20, 60, launcher_weight=2))


def _store_keeps_failing(r: Random, history: History) -> History:
    """Outages delay about half of a launch's steps, so that no median shows the usual time of a step."""
    outages = r.randint(2, 5)
    steps = sorted(r.sample(range(2 * outages), outages))
    faults = (
        injection_of("store_away", point="leader.voted", step=step, duration=spread(r, 2, 15))
        for step in steps
    )
    return _with(history, *faults, until=2 * outages)


def _goes_back_during_a_save(r: Random, history: History) -> History:
    order = injection_of("order", point="compute.launch", step=r.randint(3, 6), replica=0, order="go_back")
    settings = history.settings | {"checkpoint_every": 2}
    slow = replace(history, save_s=spread(r, 30, 100), settings=settings, has_bucket=False)
    return _with(slow, order)


def _last_save_is_slow(r: Random, history: History) -> History:
    """The scheduler waits for longer than is usual, and the save needs that."""
    save_s = spread(r, 20, 150)
    seconds = round(history.step_s + 3 * save_s + r.uniform(10, 60))  # the initial state may be first
    notice = injection_of("notice", point="compute.launch", step=r.randint(1, 4), seconds=seconds)
    return _with(replace(history, save_s=save_s, has_bucket=False), notice)


def _writer_loses_the_storage(r: Random, history: History) -> History:
    """The replica that writes the initial state for all cannot even say that it has failed."""
    save_s = spread(r, 3, 6)
    replica = r.randrange(history.launches[0].replicas)
    onset: dict[str, Any] = {"at": round(r.uniform(2.5, 2 + save_s), 2), "replica": replica}
    return _with(
        replace(history, save_s=save_s), injection_of("checkpoint_unreadable", **onset, duration=save_s)
    )


def _hang_follows_a_pause(r: Random, history: History) -> History:
    """A replica on GPUs hangs in the rest of the step in which it has evaluated."""
    replica = r.randrange(history.launches[0].replicas)
    step_s, seconds = spread(r, 3, 8), spread(r, 30, 90)
    pause = injection_of(
        "evaluation", point="compute.launch", step=r.randint(3, 5), replica=replica, duration=seconds
    )
    hang = injection_of("hang", True, at=round(3 * step_s, 2), rank=(replica, 0))
    habits = tuple(dict.fromkeys((*history.habits, "late_buffers")))
    # The others train on until the replica is overdue.
    until = 15 + round((seconds + 100) / step_s)
    return _with(replace(history, habits=habits, step_s=step_s), pause, hang, until=until)


def _hook_fails(r: Random, history: History) -> History:
    """A hook that has changed nothing raises an error, in one replica or in all."""
    launch, step = history.launches[0], r.randint(3, 6)
    ranks = [(replica, r.randrange(launch.ranks)) for replica in range(r.choice((1, launch.replicas)))]
    errors = (injection_of("out_of_memory", point="compute.launch", step=step, rank=rank) for rank in ranks)
    return _with(history, *(replace(error, wait=("hook",)) for error in errors))


def _error_meets_cleanup(r: Random, history: History) -> History:
    """A rank raises an error and cannot exit. Another fault may come while it waits."""
    launch = history.launches[0]
    replica = r.randrange(launch.replicas)
    rank = replica, r.randrange(launch.ranks)
    error = injection_of("out_of_memory", point="compute.launch", step=r.randint(3, 5), rank=rank)
    others = [_interruption(r, replica, 10, 50)][: r.randrange(2)]
    habit: Habit = "destroy" if launch.ranks > 1 and r.random() < 0.7 else "thread"
    habits = tuple(dict.fromkeys((*history.habits, habit)))
    return _with(replace(history, habits=habits), error, *others)


_ANY_JOB: Final = (
    _hang_is_interrupted,
    _hang_is_interrupted,
    _store_keeps_failing,
    _goes_back_during_a_save,
    _last_save_is_slow,
)
