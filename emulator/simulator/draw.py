"""Draws histories. Each uses only a few kinds of fault and a few settings, so that these meet each other."""

import math
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from faultinject import kind_of
from faultinject.onsets import LONGEST_OUTAGE_S, PHASES, draw_duration, spread
from faultinject.points import POINTS
from faultinject.vocabulary import JOB_KINDS, KINDS
from faultinject.vocabulary.network import LinkFlap
from faultinject.vocabulary.store import StoreEmpty
from faultinject.vocabulary.transfer import LoaderStuck

from ._coincidences import draw_coincidence, injection_of
from .costs import SILENT_STALL_S, catch_up_s, restart_s
from .history import Change, Habit, History, Injection, Launch, Script, WaitTrait, Way

TRAINER_EVERY: Final = 4  # of a campaign's histories; they cost about as much as the others together
SURVIVORS_EVERY: Final = 5  # of a campaign's histories, from its first on, several replicas survive a fault
COINCIDENCE_SHARE: Final = 0.1  # of the others
LONGEST_SAVE_S: Final = 200.0
LONGEST_START_S: Final = 300.0
LONGEST_REQUEST_S: Final = 25.0  # a tiny state is one request to an object store, which has a deadline
CALM_STEPS: Final = 10
MOST_ABSENT_STEPS: Final = 60
# The ranges of a step's seconds, with their weights. Virtual time costs CPU time, for the heartbeats in it.
STEPS_S: Final = {(0.02, 0.3): 20, (0.3, 5.0): 57, (5.0, 12.0): 16, (12.0, 61.0): 4, (61.0, 200.0): 3}

# The kinds that are simulated, each with its weight. Those that cost minutes of virtual time have less.
ANY_WAY: Final = {
    "crash": 8,
    "job_killed": 5,
    "notice": 6,
    "out_of_memory": 3,
    "all_replicas_raise": 5,
    "pause": 4,
    "loader_stuck": 1,
    "message_delay": 3,
    "disk_full": 3,
    "disk_slow": 2,
    "checkpoint_unreadable": 3,
    "foreign_files": 1,
}
LAUNCHED: Final = {
    "all_replicas_crash": 4,
    "hang": 3,
    "hang_at_start": 0.2,
    "uncorrectable_ecc": 1,
    "step_always_fails": 1,
    "drain": 3,
    "launcher_killed": 4,
    "launcher_down": 1,
    "store_away": 2,
    "store_restart": 3,
    "store_slow": 1,
    "store_empty": 0.5,
    "corrupt_range": 1,
    "link_flap": 3,
    "checkpoint_damaged": 2,
    "order": 6,
    "second_submission": 1,
    "live_page": 1,
}
ON_NODES: Final = {"node_lost": 5, "partition": 5, "link_flap": 9}
WITH_TRAINER: Final = {"evaluation": 2, "corrupt_parameter": 2}
WAIT_TRAITS: Final[dict[str, tuple[WaitTrait, ...]]] = {
    "hang": ("gil", "hook"),
    "loader_stuck": ("gil", "hook", "server", "storage"),
}
TRAINER_DEFAULTS: Final = {"stragglers": "ease", "served_rounds": 4}  # where the protocol's own differ


def numbered(seed: int, number: int, script: Script | None = None) -> History:
    """Return history ``number`` of a campaign, which depends on nothing else."""
    script = script or ("trainer" if number % TRAINER_EVERY == TRAINER_EVERY - 1 else "driver")
    r = Random(f"{seed}/{number}")
    if number % SURVIVORS_EVERY == 0:
        return _with_several_survivors(r, script, is_first=not number)
    history = draw_history(r, script)
    if Random(f"{seed}/{number}/coincidence").random() < COINCIDENCE_SHARE:
        history = draw_coincidence(r, history)
        return replace(history, samples=ample_samples(history))
    if (
        script == "trainer"
        and r.random() < 0.12
        and fits_bucket(moved := _with_replaced_launcher(r, history))
    ):
        return moved
    return history


def draw_history(r: Random, script: Script, launches: tuple[Launch, ...] = ()) -> History:
    """Draw a job, its ``launches`` unless they are given, and their faults."""
    step_s = spread(r, *r.choices(list(STEPS_S), list(STEPS_S.values()))[0])
    save_steps = spread(r, *r.choice(((0.01, 1), (0.01, 1), (1, 10), (1, 10), (0.01, 1000))))
    launches = launches or _launches(r, script, is_long=1 < save_steps < 10 and step_s < 5)
    settings = _settings(r, launches, step_s)
    history = History(
        script,
        launches,
        seed=r.randrange(1 << 32),
        step_s=step_s,
        save_s=round(min(LONGEST_SAVE_S, save_steps * step_s), 4),
        settings=settings,
        start_s=_start_s(r, step_s),
        compile_s=_start_s(r, step_s),
        fetch_s=min(60.0, spread(r, 0.1 * step_s, 6 * step_s)) if r.random() < 0.25 else 0.0,
        replay_s=min(15.0, spread(r, 0.1 * step_s, 3 * step_s)) if r.random() < 0.15 else 0.0,
        habits=_habits(r, launches, settings) if script == "trainer" else (),
        calm_steps=CALM_STEPS,
    )
    firsts = [0, *(launch.until for launch in launches)]
    *earlier, last = (
        replace(one, faults=_faults(r, history, one, firsts[n])) for n, one in enumerate(launches)
    )
    if last.way != "alone" and r.random() < (0.5 if history.has_ftar or last.hosts > 1 else 0.25):
        step = firsts[-2] + r.randint(2, 5)
        followers = [one for one in last.faults if one.follows][: r.randrange(2)]
        fault = _everyday_fault(r, last, step)
        absent_steps = _absent_steps(fault, step_s) * (last.replicas > 1)
        last = replace(last, until=max(last.until, step + 1 + absent_steps), faults=(fault, *followers))
    # A launch whose faults are not meant for its end goes on, if that is cheap until a recovery is overdue.
    if not any(injection.fault.step == last.until for injection in last.faults):
        recovery_s = len(last.faults) * (3 + restart_s(history) + catch_up_s(history)) * (last.replicas > 1)
        more_steps = min(math.ceil(recovery_s / step_s), 2 if step_s > 12 else 15)
        last = replace(last, until=last.until + CALM_STEPS + more_steps)
    history = replace(history, launches=(*earlier, last))
    history = _with_cleanup(_with_overlap(history))
    samples = _samples(r, history)
    if "frozen" in history.habits and r.random() < 0.4:
        history = replace(history, habits=(*history.habits, "teacher"))
    history = replace(history, samples=samples, has_bucket=fits_bucket(history) and r.random() < 0.4)
    if script == "driver" and r.random() < 0.7:
        history = replace(history, settings=TRAINER_DEFAULTS | history.settings)
    if r.random() < (0.5 if step_s > 12 else 0.1):
        history = replace(history, settings=history.settings | {"timeouts": _raised_timeouts(r)})
    return _with_waits(r, history)


def _with_several_survivors(r: Random, script: Script, is_first: bool) -> History:
    """Draw a job in which one of three replicas fails and returns. Only then is a ring rebuilt, and a state
    fetched from several sources. In a campaign's first, the fault is a kill, from which each job recovers."""
    ranks = r.choice((1, 1, 1, 2))
    launch = Launch(r.randint(4, 9), "launcher", 3, ranks)
    if r.random() < 0.7:
        launch = replace(launch, way="nodes", hosts=r.randint(1, ranks), spares=r.randrange(2))
    while True:
        history = draw_history(r, script, (launch,))
        is_quick = restart_s(history) + catch_up_s(history) < (30 if is_first else 120)
        if is_quick and history.step_s >= 0.3 and history.settings.get("min_replicas", 1) < 3:
            break
    (launch,) = history.launches
    step = r.randint(2, 5)
    fault = _everyday_fault(r, launch, step, "crash" if is_first or r.randrange(2) else "")
    followers = [one for one in launch.faults if one.follows and not is_first][: r.randrange(2)]
    return_steps = math.ceil((3 + restart_s(history) + catch_up_s(history)) / history.step_s)
    until = step + _absent_steps(fault, history.step_s) + min(return_steps, 20) + CALM_STEPS
    history = replace(history, launches=(replace(launch, until=until, faults=(fault, *followers)),))
    return replace(history, samples=ample_samples(history))


def _absent_steps(injection: Injection, step_s: float) -> int:
    """Return the steps that the survivors train until a link is back, or 0 if that would be costly."""
    if not isinstance(fault := injection.fault, LinkFlap) or fault.host is None:
        return 0
    steps = math.ceil(max(0.0, fault.duration - SILENT_STALL_S) / step_s)
    return steps if steps <= MOST_ABSENT_STEPS else 0


def _raised_timeouts(r: Random) -> dict[str, float]:
    raised = {"chunk": r.randint(11, 15), "round": r.randint(61, 89), "close": r.randint(121, 600)}
    return dict(r.sample(list(raised.items()), r.randint(1, 3)))


def _with_waits(r: Random, history: History) -> History:
    """Vary how the history's scripts wait, and give some jobs a healthy wait that looks like a hang."""
    *earlier, last = history.launches
    if r.random() < 0.15:
        step = min((earlier[-1].until if earlier else 0) + r.randint(2, 5), last.until - 1)
        rank = r.randrange(last.replicas), r.randrange(last.ranks)
        wait = LoaderStuck(point="compute.launch", step=step, rank=rank, duration=spread(r, 65, 250))
        followers = [one for one in last.faults if one.follows and r.random() < 0.3]
        last = replace(last, faults=(Injection(wait), *followers[:1]))

    def varied(injection: Injection) -> Injection:
        traits = WAIT_TRAITS.get(kind_of(injection.fault), ())
        share = 0.15 if kind_of(injection.fault) == "hang" else 0.35  # such a hang takes ten virtual minutes
        return replace(injection, wait=tuple(trait for trait in traits if r.random() < share))

    launches = (replace(one, faults=tuple(map(varied, one.faults))) for one in (*earlier, last))
    return replace(history, launches=tuple(launches))


def _with_replaced_launcher(r: Random, history: History) -> History:
    """Move a Trainer's job to private disks, where it loses a launcher. That takes five conditions, which
    independent draws would hardly ever meet together."""
    *earlier, last = (replace(one, way="nodes", experiment=0, is_trial=False) for one in history.launches)
    first_step = earlier[-1].until if earlier else 0
    onset = _onset(r, history, range(first_step, min(last.until, first_step + 6)), follows=False)
    frozen: dict[str, Any] = {"replica": 0, "duration": spread(r, 25, 300)}
    kind, fields = r.choice((("launcher_killed", {}), ("launcher_down", frozen)))
    others = [one for one in last.faults if not isinstance(one.fault, StoreEmpty)][: r.randrange(3)]
    # With a spare, the successor can train although the old launcher keeps its nodes.
    spares = 0 if last.elastic else r.randrange(2)
    last = replace(last, spares=spares, faults=(injection_of(kind, **onset, **fields), *others))
    return replace(history, launches=(*earlier, last), has_bucket=True)


def _with_overlap(history: History) -> History:
    """Give most Trainers several gradient buckets, and some of those the habits of jobs on GPUs."""
    r = Random(history.seed)
    drawn = r.random()
    if history.script != "trainer" or drawn < 0.2:
        return history
    more: tuple[Habit, ...] = ("overlap",) if drawn < 0.6 else ("overlap", "second_pass")
    rare: tuple[Habit, ...] = ("scarce_memory", "late_metric", "scaler", "late_buffers")
    return replace(history, habits=(*history.habits, *more, *(one for one in rare if r.random() < 0.35)))


def _with_cleanup(history: History) -> History:
    """Give some Trainers code that runs after an error. Without a launcher, nothing would end it."""
    r = Random(f"{history.seed}/cleanup")
    if history.script != "trainer" or any(launch.way == "alone" for launch in history.launches):
        return history
    shares: dict[Habit, float] = {"destroy": 0.4, "thread": 0.2, "exit": 0.2, "upload": 0.1}
    return replace(history, habits=(*history.habits, *(one for one in shares if r.random() < shares[one])))


def fits_bucket(history: History) -> bool:
    """Return whether ``history`` can be simulated without a shared folder."""
    is_one_job_on_nodes = all(one.way == "nodes" and not one.experiment for one in history.launches)
    return is_one_job_on_nodes and max(history.save_s, history.fetch_s) < LONGEST_REQUEST_S


def _start_s(r: Random, step_s: float) -> float:
    longest = r.choices(
        (0.0, spread(r, 0.2 * step_s, 4 * step_s), spread(r, 20, LONGEST_START_S)), (75, 21, 4)
    )
    return min(longest[0], LONGEST_START_S)


def _batch(history: History) -> int:
    microbatches = 2 if "accumulation" in history.habits else 1
    return max(2 * microbatches * launch.replicas * launch.ranks for launch in history.launches)


def ample_samples(history: History) -> int:
    """Return a size of the data whose end no replica reaches."""
    return 2 * (history.launches[-1].until + history.calm_steps) * _batch(history)


def _samples(r: Random, history: History) -> int:
    """Draw the size of the data. It often ends in the last launch, which shows whether all was trained."""
    if history.has_stream or r.random() < 0.33:
        return ample_samples(history)
    steps = history.launches[-1].until - r.randint(1, 4)
    return max(24, steps * _batch(history) // history.epochs - r.randrange(4))


def _habits(r: Random, launches: Sequence[Launch], settings: dict[str, Any]) -> tuple[Habit, ...]:
    some: list[Habit] = ["scheduler", "dropout", "buffers", "frozen", "accumulation", "evaluation"]
    habits = [habit for habit in some if r.random() < 0.45]
    if "frozen" in habits and not any(one.way == "alone" or one.experiment for one in launches):
        # An edited script with other initial weights is rightly refused.
        if r.randrange(2) and not any("comment" in one.changes for one in launches):
            habits.append("unseeded")
    data: list[Habit] = [] if any("skip" in launch.changes for launch in launches) else ["epochs"]
    if len({(one.replicas, one.ranks) for one in launches}) == 1:  # a stream cannot be resized
        # Otherwise the survivors would fork readers for a missing replica's shards.
        can_shard = launches[0].replicas == 1 or settings.get("batch") == "constant"
        data += ["stream", "shards" if can_shard else "stream"]
    return (*habits, r.choice(data)) if data and r.random() < 0.6 else tuple(habits)


def _launches(r: Random, script: Script, is_long: bool) -> tuple[Launch, ...]:
    has_trainer = script == "trainer"
    count = r.choice((1, 1, 1, 2, 2, 3))
    way: Way = r.choice(("launcher", "nodes", "alone") if has_trainer else ("launcher", "nodes"))
    experiments = 2 if has_trainer and r.random() < (0.5 if way == "alone" else 0.2) else 1
    is_sweep = experiments > 1 and way == "alone" and r.random() < 0.6
    count += experiments - 1
    launches: list[Launch] = []
    until = 0
    for number in range(count):
        changes: list[Change] = ["comment"] if r.random() < 0.3 else []
        if number and way != "alone" and r.random() < 0.5:
            changes.append(r.choice(("go_back", "skip", "checkpoints_only" if has_trainer else "go_back")))
            if has_trainer and changes[-1] != "checkpoints_only" and r.random() < 0.4:
                changes.append("checkpoints_only")
        if number and experiments == 1 and r.random() < 0.3:
            way = r.choice(("launcher", "nodes"))
        if not number or (has_trainer and way != "alone" and r.random() < 0.4):
            replicas = 1 if way == "alone" else r.choice((1, 1, 2, 2, 2, 3))
            ranks = r.choice((1, 1, 1, 2) if has_trainer or replicas == 3 else (1, 1, 1, 2, 2, 4 // replicas))
        is_last = number == count - 1
        if not is_last and r.random() < 0.12:
            changes.append("typo")
        until += max(2, r.randint(*((8, 20) if is_long else (4, 9))) // count)
        launch = Launch(
            until, way, replicas, ranks, changes=tuple(changes), requeues=is_last or r.random() < 0.5
        )
        if way == "nodes":
            is_elastic = replicas > 1 and r.random() < 0.06
            hosts = r.choice((1, min(2, ranks), min(2, ranks)))
            launch = replace(
                launch, hosts=hosts, spares=0 if is_elastic else r.randrange(2), elastic=is_elastic
            )
        launches.append(replace(launch, experiment=r.randrange(experiments), is_trial=is_sweep))
    return tuple(launches)


def _settings(r: Random, launches: Sequence[Launch], step_s: float) -> dict[str, Any]:
    """Draw limits that are small enough for a short job to reach them, as an old one does."""
    fewest = min(1 if launch.elastic else launch.replicas for launch in launches)
    window = r.randint(2, 4)
    choices: list[tuple[float, dict[str, Any]]] = [
        (0.7, {"checkpoint_every": r.randint(1, 5)}),
        (0.25, {"save_minutes": round(r.randint(2, 6) * step_s / 60, 5)}),
        (0.3, {"checkpoints_kept": r.randint(1, 2)}),
        (0.3, {"catch_up": {"mode": "zeros"}}),
        (
            0.5,
            {"chain_limit": 2 * window, "catch_up": {"window": window, "mode": r.choice(("tap", "zeros"))}},
        ),
        (0.3, {"max_stream_lag": r.randint(1, 4)}),
        (0.7, {"batch": "constant"}),
        (0.3, {"min_replicas": r.randint(1, fewest)}),
        (0.2, {"compare_every": r.randint(1, 4)}),
        (0.5, {"fan_out": 2}),
    ]
    settings = {name: value for share, some in choices if r.random() < share for name, value in some.items()}
    if "checkpoint_every" in settings and r.random() < 0.2:
        settings["milestone_every"] = r.randint(3, 7)
    if any(launch.replicas > 1 for launch in launches) and step_s < 30 and r.random() < 0.25:  # as on GPUs
        settings |= {"ftar": {"sums": "ftar"}, "catch_up": {**settings.get("catch_up", {}), "mode": "zeros"}}
    return settings


def kinds_for(script: Script, way: Way) -> dict[str, float]:
    """Return the kinds of fault that such a launch can meet, with their weights."""
    weights: dict[str, float] = {**ANY_WAY, **(WITH_TRAINER if script == "trainer" else {})}
    return {**weights, **(LAUNCHED if way != "alone" else {}), **(ON_NODES if way == "nodes" else {})}


def _faults(r: Random, history: History, launch: Launch, first_step: int) -> tuple[Injection, ...]:
    weights = kinds_for(history.script, launch.way)
    kinds = r.choices(list(weights), list(weights.values()), k=r.randint(1, 4))
    if "store_empty" in kinds:  # nothing is promised if a replica is lost along with the store
        return (Injection(StoreEmpty(point="compute.launch", step=first_step + 1)),)
    faults: list[Injection] = []
    for index in range(r.choice((1, 2, 2, 3, 3, 4) if len(history.launches) == 1 else (0, 1, 2, 3))):
        follows = bool(faults) and r.random() < 0.7
        onset = _onset(r, history, range(first_step, launch.until), follows)
        kind = kinds[index % len(kinds)]
        fields = _fields(
            r, kind, launch, at_leader="point" in onset and POINTS[onset["point"]].where == "leader"
        )
        calls = r.choice((0, 0, r.randint(1, 8), r.randint(1, 40)))
        faults.append(injection_of(kind, follows, calls, **onset, **fields))
    if faults and r.random() < 0.08:
        faults += [replace(faults[-1], follows=True)] * r.randint(1, 6)
    return tuple(faults)


def _everyday_fault(r: Random, launch: Launch, step: int, only_kind: str = "") -> Injection:
    """Draw what clusters meet most, in a job that is whole. Among other faults its bounds would be loose."""
    replica = r.randrange(launch.replicas)
    rank, outage = {"rank": (replica, r.randrange(launch.ranks))}, {"duration": spread(r, 55, 100)}
    choices: list[tuple[str, dict[str, Any]]] = [
        ("crash", rank),
        ("hang", rank),
        ("pause", {**rank, "duration": LONGEST_OUTAGE_S}),
    ]
    if launch.way == "nodes":
        host = {"host": (replica, 0)}
        choices += [("crash", host), ("link_flap", {**host, **outage})]
        choices += [("link_flap", {**host, "duration": spread(r, 7, 55)})]
        choices += [("link_flap", {"building": 0, **outage})] * launch.hosts
    kind, fields = r.choice([choice for choice in choices if only_kind in ("", choice[0])])
    point = r.choice(("compute.launch", "compute.bucket", "round.reduced", "apply.done"))
    return injection_of(kind, point=point, step=step, **fields)


def _onset(r: Random, history: History, steps: range, follows: bool) -> dict[str, Any]:
    phases = ("time", "time", "recovery", "recovery") if follows else ("time", "start", "end", "step", "step")
    phase = r.choice((*phases, "step", "save"))
    if phase == "time" and follows:
        return {"at": r.choice((0.0, spread(r, 0.001, 1 + 2 * history.step_s + history.save_s)))}
    if phase == "time":
        start_s = history.start_s + history.compile_s + history.save_s
        return {"at": round(r.uniform(0, 2 + start_s + len(steps) * history.step_s), 3)}
    if phase == "end":
        return {"point": r.choice(("apply.done", "checkpoint.saved")), "step": steps.stop}
    point = r.choice(PHASES[phase].split())
    return {"point": point} if follows or phase == "start" else {"point": point, "step": r.choice(steps)}


def _fields(r: Random, kind: str, launch: Launch, at_leader: bool) -> dict[str, Any]:
    replica = r.randrange(launch.replicas)
    rank = {"rank": (replica, 0 if at_leader else r.randrange(launch.ranks))}
    host = {"host": (replica, 0)}
    node = host if launch.way == "nodes" else rank
    parties: list[int | str] = ["store", *(other for other in range(launch.replicas) if other != replica)]
    lasts = {"duration": draw_duration(r)}
    # A switch restarts within a minute or two, and a frozen process seldom wakes up.
    outage = r.choice((lasts, {"duration": spread(r, 45, 130)}))
    freeze = r.choice((lasts, {"duration": LONGEST_OUTAGE_S}))
    network: list[dict[str, Any]] = [host | outage, {"building": 0} | outage] if launch.way == "nodes" else []
    choices: dict[str, list[dict[str, Any]]] = {
        "crash": [rank, rank, rank, {"replica": replica}, host, {"building": 0}],
        "pause": [rank | freeze, node | lasts, {"replica": replica} | freeze],
        "link_flap": [rank | lasts, *network],
        "partition": [{"groups": ((replica,), tuple(r.sample(parties, r.randint(1, len(parties)))))} | lasts],
        "message_delay": [{**rank, "seconds": spread(r, 0.005, 0.3), "duration": 60.0}],
        "notice": [{"seconds": 30.0}, {"seconds": 30.0}, {"seconds": spread(r, 0.1, 120)}],
        "drain": [{"replica": replica, "sigterm": True} | lasts],
        "disk_slow": [{"seconds": spread(r, 0.01, LONGEST_OUTAGE_S)} | lasts],
        "checkpoint_unreadable": [lasts, {"replica": replica} | lasts],
        "evaluation": [{"replica": replica} | one for one in (*[lasts] * 4, {"duration": LONGEST_OUTAGE_S})],
        "store_slow": [{"factor": 1e6} | lasts],
        "checkpoint_damaged": [{"position": 0, "damage": how} for how in ("torn", "truncated", "missing")],
        "order": [{"replica": replica, "order": word} for word in ("save", "leave", "go_back", "stop")],
    }
    if kind in choices:
        return r.choice(choices[kind])
    names = (KINDS | JOB_KINDS)[kind].__struct_fields__
    target: dict[str, Any] = rank if "rank" in names else {"replica": replica} if "replica" in names else {}
    return target | (lasts if "duration" in names else {})
