"""Reads, randomly generates and simplifies the sets of faults that a crash test injects.

A *case* is the faults of one run. An *event* is one fault, together with any other that it needs.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import cycle, islice, zip_longest
from pathlib import Path
from typing import Any, Final, TypeAlias, get_args, get_type_hints

import msgspec
from msgspec.structs import replace

from faultinject import KINDS, JobShape, Schedule, ScheduleError, kind_of
from faultinject import vocabulary as v
from faultinject.check import check_fault
from faultinject.decode import decode_of_kinds, refuse_unknown
from faultinject.live.effects import EFFECTS
from faultinject.live.injector import START
from faultinject.schedule import check_number, parse_json, read_json

from .history import History
from .log import TestFault
from .records import RESTORED, SAVED, SAVING, Operation, Reached, Record, Saved
from .run import Run

Case: TypeAlias = tuple[TestFault, ...]

# A kind that is drawn is in one of the next four lists. Their order gives a short test the most telling ones.
ANY_JOB: Final = """
    job_killed crash notice disk_full checkpoint_damaged checkpoint_unreadable launcher_killed out_of_memory
    disk_slow
""".split()
WITH_TRAINER: Final = """
    all_replicas_crash order evaluation store_restart pause drain live_page second_submission nan_gradient
    loader_stuck store_away store_empty store_lost_answer gpu_lost inf_gradient slow loader_slow loader_killed
    store_leader_change store_restored_old launcher_down second_job foreign_files clock_jump clock_skew
    all_replicas_raise step_always_fails
""".split()
WITH_REPLICAS: Final = """
    zombie donor_lost bad_node message_delay partition link_flap corrupt_range launcher_early
    message_duplicate donor_slow bandwidth_loss launcher_delay gpu_broken
""".split()
# These need short timeouts, nodes, shrinking or an object store, or leave a job rightly not whole or exact.
ON_REQUEST: Final = """
    hang hang_at_start node_lost gpu_repaired corrupt_gradient replica_lost_for_ever scale_down launcher_twice
    other_program config_changed corrupt_parameter corrupt_optimizer keys_expired
""".split()
SUPPORTED: Final[dict[str, Any]] = {
    name: kind
    for name, kind in (KINDS | v.JOB_KINDS).items()
    if name
    in (*EFFECTS, *ANY_JOB, *WITH_TRAINER, *WITH_REPLICAS, *ON_REQUEST, "scale_up")  # after a scale_down
}
ANY_TIME: Final = (*ANY_JOB, "all_replicas_crash", "pause")  # other kinds strike where a step begins
RECOVERING: Final = ("job_killed", "crash", "notice", "launcher_killed", "all_replicas_crash")  # drawn first
NEED_CHECKPOINTS: Final = ("disk_full", "checkpoint_damaged", "checkpoint_unreadable", "disk_slow")
AFTER_A_SAVE: Final = ("second_job", "foreign_files", "keys_expired")  # before one, they would meet nothing
# These need a job that is whole.
ONLY_FIRST: Final = """
    order store_empty store_restored_old second_job bad_node gpu_broken gpu_repaired config_changed
""".split()
AT_A_RETURN: Final = ("donor_lost", "launcher_delay", "launcher_twice")  # of the replica that they name
AT_A_DONOR: Final = ("corrupt_range", "donor_slow")  # they act when another replica fetches from that one
VARIED: Final = ("job_killed", "order")  # with a Trainer they have many variants, and get more turns
FOLDERS: Final = get_args(get_type_hints(v.JobKilled)["folder"])
ORDERS: Final = get_args(get_type_hints(v.Order)["order"])
AFTERMATH: Final = 4  # steps in which a fault or an operator's action takes effect
RETURN_POINTS: Final = ("fetch.ask", "install.begin")  # which a returning replica reaches
FIRST_POINT: Final = "compute.launch"
# Every step passes these points. Whether it passes others depends on timing, and a seed would draw others.
STEP_POINTS: Final = (
    *"tree.begin compute.launch compute.bucket ring.join round.reduced round.measured vote.yes".split(),
    *"leader.voted store.put tree.apply apply.begin apply.done".split(),
)
MOST_OPERATIONS: Final = 24  # of one save, at which the sweep kills
TRIES: Final = 20  # to draw a case that is new
UNTIL_RESUBMITTED_S: Final = 3600.0
_KIND_WORDS: Final = {"notice": "SIGTERM", "order": "fthsdp tell", "nan_gradient": "NaN gradient"}
_FOLDER_WORDS: Final = {
    "moved": "its folder is then moved",
    "checkpoints_only": "only its checkpoints survive",
    "begin_with": "relaunched with --begin-with",
    "unmounted": "relaunched before its volume is mounted",
    "url": "relaunched with a URL as its folder",
}
# Each takes the step. No two are equal, because a report tells its cases apart by their descriptions.
_POINT_WORDS: Final = {
    START: "at process start in {}",
    "tree.begin": "just before {}",
    FIRST_POINT: "at the start of {}",
    "compute.bucket": "in the backward pass of {}",
    "ring.join": "on joining the all-reduce of {}",
    "ring.ack": "during the all-reduce of {}",
    "round.reduced": "after the all-reduce of {}",
    "round.measured": "before the vote on {}",
    "vote.yes": "during the vote on {}",
    "leader.voted": "after the vote on {}",
    "store.put": "at a write to the store in {}",
    "store.commit": "while the store commits {}",
    "tree.apply": "at the commit of {}",
    "apply.begin": "before the optimizer update of {}",
    "apply.done": "after the optimizer update of {}",
    SAVING: "while saving a checkpoint at {}",
    SAVED: "after saving a checkpoint at {}",
    RESTORED: "after loading a checkpoint at {}",
    "store.register": "while a new process registers, from {} on",
    "start.connect": "while a new process connects, from {} on",
    "start.warm_up": "before the warm-up of a new process, from {} on",
    "start.warm": "after the warm-up of a new process, from {} on",
    "restore.begin": "before loading a checkpoint at {}",
    "donor.send": "while sending the state at {}",
    "fetch.stage": "while receiving the state at {}",
    "fetch.ask": "during the state transfer at {}",
    "install.begin": "after the state transfer at {}",
}


def read_case(source: str | Path | Schedule | Sequence[Any]) -> Case:
    """Read faults from a schedule, its file, JSON text, or a list. Raises ScheduleError."""
    raw: Any = source.faults if isinstance(source, Schedule) else source
    if isinstance(source, str | Path):
        inline = str(source).lstrip().startswith(("[", "{"))
        try:
            raw = parse_json(str(source)) if inline else read_json(source)
        except ScheduleError as error:
            raise ScheduleError(f"{'the faults' if inline else source}: {error}") from None
    raw = raw.get("faults", [raw]) if isinstance(raw, dict) else raw
    if not isinstance(raw, list | tuple) or not raw:
        raise ScheduleError('no faults are given; write a list, as [{"kind": "job_killed", "step": 5, ...}]')
    check_number(raw)
    case = tuple(
        decode_of_kinds(msgspec.to_builtins(f), f"faults[{i}]", SUPPORTED) for i, f in enumerate(raw)
    )
    for index, fault in enumerate(case):
        check_fault(fault, f"faults[{index}]", None)
        if fault.at is not None:
            raise ScheduleError(f'faults[{index}].at: a crash test has no times; give "step" and "point"')
        if kind_of(fault) in ANY_JOB and fault.target().name in ("host", "rack", "building"):
            raise ScheduleError(f"faults[{index}].{fault.target().name}: name a rank or a replica instead")
    return case


def check_kinds(kinds: Collection[str]) -> None:
    """Raise ScheduleError for a name that is no kind of fault of the crash test."""
    refuse_unknown(kinds, SUPPORTED, "", "a kind of fault that the crash test has")


def as_json(case: Case) -> str:
    return msgspec.json.encode(case).decode()


def describe(case: Case) -> str:
    """Return a case in one line, such as "crash (replica 0, rank 1) at the start of step 4"."""
    return ", then ".join(map(_describe, case)) or "no fault"


def _describe(fault: TestFault) -> str:
    name, value = fault.target()
    target = {"rank": "replica {0[0]}, rank {0[1]}", "replica": "replica {0}"}.get(name, "").format(value)
    detail = (
        getattr(fault, "damage", "")
        or getattr(fault, "order", "")
        or _FOLDER_WORDS.get(getattr(fault, "folder", ""), "")
    )
    kind = _KIND_WORDS.get(kind_of(fault), kind_of(fault).replace("_", " "))
    step = "any step" if fault.step is None else f"step {fault.step}"
    if operation := getattr(fault, "operation", 0):
        return f"{kind} while saving, at file operation {operation} of {step}"
    if fault.point:
        when = _POINT_WORDS.get(fault.point, f"at the fault point {fault.point} of {{}}").format(step)
    else:
        when = f"in the {fault.phase} phase of {step}"
    details = "; ".join(filter(None, (detail, target)))
    return f"{kind} ({details}) {when}" if details else f"{kind} {when}"


class Menu:
    """Generates cases of faults for a job, at the fault points that all its undisturbed ``runs`` reached.

    kinds: the kinds of faults to draw. ``only`` and ``without`` narrow them. Raises ScheduleError.
    """

    def __init__(
        self, runs: Sequence[Run], history: History, only: Collection[str] = (), without: Collection[str] = ()
    ) -> None:
        check_kinds([*only, *without])
        self._trainer = history.trainer
        self._steps = len(history.steps)
        reached = [record for run in runs for record in run.records if isinstance(record, Reached)]
        self._ranks = sorted({(each.replica, each.position) for each in reached})
        # What a job does after its last step is tested only if the test lets it get there.
        last = self._steps - any(each.cut for run in runs for each in run.submissions)
        saving = _common(runs, lambda each: isinstance(each, Reached) and each.point == SAVING and each.step)
        self._all_saves = sorted(step for step in saving if step <= last)
        self._saves = [step for step in self._all_saves if step < self._steps]
        listed = (each.step for each in runs[0].records if isinstance(each, Saved))  # also in an object store
        self._first_listed = self._saves[0] if self._saves else min(listed, default=0)
        operations = _common(runs, lambda each: isinstance(each, Operation) and (each.step, each.number))
        self._operations = sorted(each for each in operations if each[0] <= last)
        self._writers = _writers(runs[0])
        self._onsets = sorted(self._find_onsets(reached, self._writers))
        self.shape = JobShape(
            replicas=1 + max((rank[0] for rank in self._ranks), default=0),
            ranks_per_replica=1 + max((rank[1] for rank in self._ranks), default=0),
        )
        requested = [kind for kind in ON_REQUEST if kind in only and self._trainer]
        possible = self._possible_kinds() + requested
        self.kinds = [kind for kind in possible if kind not in without and (kind in only or not only)]

    def _find_onsets(
        self, reached: Sequence[Reached], writers: dict[int, int]
    ) -> Iterator[tuple[int, str, tuple[int, int]]]:
        steps: dict[tuple[str, tuple[int, int]], set[int]] = defaultdict(set)
        for each in reached:
            steps[each.point, (each.replica, each.position)].add(each.step)
        # A plain job has nothing to resume from before its first save.
        first = self._saves[0] if self._saves and self._trainer is None else 1
        for (point, rank), own in steps.items():
            if point in STEP_POINTS and 2 * len(own) >= self._steps:
                yield from ((step, point, rank) for step in range(first, self._steps))
            elif point in (SAVING, SAVED):
                saves = (step for step in self._saves if step in own)
                yield from ((step, point, rank) for step in saves if writers.get(step, rank[0]) == rank[0])

    def _possible_kinds(self) -> list[str]:
        if not self._onsets:
            return []
        kinds = list(ANY_JOB)
        if self._trainer is not None:
            own = WITH_TRAINER + (WITH_REPLICAS if self.shape.replicas > 1 else [])
            kinds = [kind for pair in zip_longest(kinds, own) for kind in pair if kind]
        kinds.sort(key=lambda kind: kind not in RECOVERING)
        can_fail_disk = bool(self._saves) and self._saves[0] + 3 < self._steps
        return [kind for kind in kinds if can_fail_disk or kind not in NEED_CHECKPOINTS]

    def sweep(self) -> list[Case]:
        """Return the fixed fault cases that run before the random ones, the likeliest to find a bug first.

        The cases kill the job:
        - between two saves, and again after the restore that follows;
        - after the last update;
        - at each file operation of the last save, and of one earlier save.

        A job with a Trainer also gets a torn checkpoint, a crash after which a replica must catch up, and the
        cases of ``_recoveries``.
        """
        cases: list[Case] = []
        if "job_killed" in self.kinds and self._saves:
            # The second step after a save waits for it, if it is written in the background.
            kills = [v.JobKilled(**self._at(step + (3 if self._trainer else 2))) for step in self._saves]
            cases += [(kills[0],), (kills[0], v.JobKilled(point=RESTORED))]
            cases += [(kills[0], kill) for kill in kills if (kill.step or 0) > (kills[0].step or 0) + 2][:1]
            if self._trainer and "checkpoint_damaged" in self.kinds:  # only a checksum shows a torn file
                onset = self._at(self._saves[:2][-1] + 3)
                cases.append((v.CheckpointDamaged(position=0, damage="torn", **onset), v.JobKilled(**onset)))
        if "crash" in self.kinds and self._trainer and self.shape.replicas > 1:
            cases.insert(1, (v.Crash(rank=self._ranks[-1], **self._at(2)),))
            if "job_killed" in self.kinds and self._saves:  # the checkpoint then follows uneven steps
                late = v.JobKilled(**self._at(self._steps))
                cases.append((v.Crash(rank=self._ranks[0], **self._at(2)), late))
        cases += [case for case in self._recoveries() if all(kind_of(each) in self.kinds for each in case)]
        if "job_killed" not in self.kinds or not self._all_saves:
            return cases
        # A save that replaces or removes an older one has more that can go wrong.
        earlier = self._all_saves[1:-1] or self._all_saves[:-1]
        steps = [max(earlier, key=lambda step: len(self._kills_in(step)))] if earlier else []
        ending: list[Case] = [(v.JobKilled(step=self._steps - 1, point="apply.done"),)]
        series = [*map(self._kills_in, [*steps, self._all_saves[-1], self._steps]), ending]
        cases += [case for turn in zip_longest(*series) for case in turn if case]
        return list(dict.fromkeys(cases))

    def _recoveries(self) -> Iterator[Case]:
        """Yield fixed fault cases for a Trainer's remaining recovery paths, which random cases may miss."""
        if self._trainer is None:
            return
        rank = self._ranks[-1]
        early = self._at(2)
        yield (v.NanGradient(rank=rank, **early),)
        if self._saves:
            saved = self._at(self._saves[0] + 3)
            yield (v.JobKilled(folder="checkpoints_only", **saved),)  # the store is lost
            yield (v.Notice(**saved),)
            yield (v.AllReplicasRaise(**saved),)
            yield (v.Order(replica=0, order="go_back", **saved),)  # processes that live on restore
        if self.shape.replicas > 1:
            # The others try the step again with the gradient that they have, or must commit it even so.
            for point in ("round.reduced", "leader.voted"):
                yield (v.Crash(rank=(rank[0], 0), step=early["step"], point=point),)
            yield (v.Evaluation(replica=rank[0], duration=1.5, **early),)  # a process that lives on fetches
            yield (v.Zombie(replica=rank[0], delay=1.5, **early),)
            donor = v.CorruptRange(rank=(0, rank[1]), **self._at(1))
            yield donor, v.Crash(rank=rank, **early)
            if self._steps in self._all_saves:  # another replica must then write the same checkpoint
                yield (v.Crash(rank=(self._writers.get(self._steps, 0), 0), step=self._steps, point=SAVING),)

    def _kills_in(self, step: int) -> list[Case]:
        numbers = [number for each, number in self._operations if each == step]
        if len(numbers) > MOST_OPERATIONS:  # a save begins and ends with its markers
            numbers = numbers[: MOST_OPERATIONS // 2] + numbers[-MOST_OPERATIONS // 2 :]
        return [(v.JobKilled(step=step, point=SAVING, operation=number),) for number in numbers]

    def cases(self, count: int, number: int, first_kind: int = 0, taken: Collection[Case] = ()) -> list[Case]:
        """Draw up to ``count`` different cases that are not in ``taken``, with the seed ``number``. Their
        first faults cycle through the kinds, from index ``first_kind`` on."""
        turns = self.kinds + 3 * [kind for kind in self.kinds if kind in VARIED and self._trainer]
        drawn: dict[Case, None] = {}
        for turn, kind in enumerate(islice(cycle(turns), first_kind, first_kind + count)):
            draw = random.Random(f"{number}/{turn}/{kind}")
            tries = (self._case(draw, kind) for _ in range(TRIES))
            new = (case for case in tries if case not in drawn and case not in taken)
            drawn |= dict.fromkeys(islice(new, 1))
        return list(drawn)

    def _case(self, draw: random.Random, kind: str) -> Case:
        """Draw a case that begins with a fault of ``kind``. One in three has a second event, later on."""
        # Before its first checkpoint a Trainer's job only begins anew, which shows less than a restore.
        restores = kind in RECOVERING and kind != "crash" and self._saves and draw.randrange(4)
        case = self._event(draw, kind, min(self._saves[0], self._onsets[-1][0]) if restores else 0)
        later = max(fault.step or 0 for fault in case) + (AFTERMATH if kind in ONLY_FIRST else 1)
        if draw.randrange(3) == 0 and later <= self._onsets[-1][0]:
            simple = [kind for kind in self.kinds if kind not in (*NEED_CHECKPOINTS, *ONLY_FIRST)]
            if later + AFTERMATH >= self._steps:
                simple = [kind for kind in simple if kind in ANY_TIME]
            case += self._event(draw, draw.choice(simple or ["crash"]), later)
        return case

    def _event(self, draw: random.Random, kind: str, earliest: int) -> Case:
        """Draw a fault of ``kind`` from step ``earliest`` on, and any second fault needed for it to act."""
        onsets = [onset for onset in self._onsets if onset[0] >= earliest]
        saving = [onset for onset in onsets if onset[1].startswith("checkpoint.")]
        if kind in ("disk_full", "disk_slow"):
            onsets = [onset for onset in saving if onset[1] == SAVING]
        elif kind in NEED_CHECKPOINTS:
            onsets = [o for o in onsets if o[1] == FIRST_POINT and o[0] > self._saves[0] + 2] or onsets
        elif kind not in ANY_TIME or kind == "out_of_memory":
            onsets = [onset for onset in onsets if onset[1] == FIRST_POINT] or onsets
        elif saving and draw.randrange(4) == 0:
            onsets = saving
        if kind not in ANY_TIME:  # it needs some more steps to act
            onsets = [onset for onset in onsets if onset[0] + AFTERMATH < self._steps] or onsets
        if kind in AFTER_A_SAVE:
            onsets = [onset for onset in onsets if onset[0] > self._first_listed + 1] or onsets
        step, point, rank = draw.choice(onsets)
        if kind == "bad_node" and draw.randrange(2):
            return (v.BadNode(rank=rank, point=START),)
        onset: dict[str, Any] = {"step": step, "point": point}
        fields = {name: draw.choice(values) for name, values in self._fields(kind, rank).items()}
        if kind == "checkpoint_unreadable":
            return v.JobKilled(**onset), v.CheckpointUnreadable(point="restore.begin", **fields)
        if kind == "gpu_repaired":
            return v.GpuLost(rank=rank, **onset), v.GpuRepaired(replica=rank[0], **self._at(step + 1))
        return self._with_sequel(draw, SUPPORTED[kind](**onset, **fields), rank)

    def _with_sequel(self, draw: random.Random, fault: TestFault, rank: tuple[int, int]) -> Case:
        """Return ``fault``, perhaps with a second one that exposes its effect or strikes in its recovery."""
        kind = kind_of(fault)
        step = fault.step or 0
        if getattr(fault, "folder", "") == "begin_with" and step + 1 < self._steps:
            return fault, v.Crash(rank=rank, **self._at(self._steps))
        if kind == "checkpoint_damaged":
            return fault, v.JobKilled(step=step, point=fault.point)
        if kind in AT_A_RETURN + AT_A_DONOR:
            returning = (rank[0] + (kind in AT_A_DONOR)) % self.shape.replicas, rank[1]
            return fault, v.Crash(rank=returning, **self._at(step + 1))
        if kind == "scale_down" and draw.randrange(2):
            return fault, v.ScaleUp(replica=rank[0], **self._at(step + 3))
        if kind == "live_page":
            return fault, v.JobKilled(**self._at(step + 2))
        if kind in ("disk_slow", "disk_full") and step + 2 < self._steps and draw.randrange(2):
            return fault, draw.choice([v.JobKilled, v.Notice])(step=step + 2, point=FIRST_POINT)
        if kind == "crash" and self._trainer and self.shape.replicas > 1 and draw.randrange(2):
            others = [
                v.Evaluation(replica=(rank[0] + 1) % self.shape.replicas, duration=1.5, **self._at(step + 1))
            ]
            again = [v.Crash(rank=rank, point=point) for point in RETURN_POINTS]
            second: list[v.Evaluation | v.Crash] = [*others, *again]
            return fault, draw.choice(second)
        return (fault,)

    def _at(self, step: int) -> dict[str, Any]:
        return {"step": min(step, self._steps - 1), "point": FIRST_POINT}

    def _fields(self, kind: str, rank: tuple[int, int]) -> dict[str, Sequence[Any]]:
        """Return the values from which each parameter of a fault of ``kind`` is drawn. Durations are short,
        because they pass in real time."""
        own = [rank[0]]
        brief = [0.5, 1.5]
        trainer = self._trainer is not None
        others = tuple(replica for replica in range(self.shape.replicas) if replica != rank[0])
        # Only a Trainer promises to notice a torn or missing shard.
        damages = ["truncated", "torn", "missing"] if trainer else ["truncated"]
        table: dict[str, dict[str, Sequence[Any]]] = {
            "job_killed": {"folder": FOLDERS if trainer else FOLDERS[:1]},
            "order": {"replica": own, "order": ORDERS},
            "other_program": {"replica": own, "duration": [UNTIL_RESUBMITTED_S]},
            "config_changed": {"replica": own, "duration": [UNTIL_RESUBMITTED_S]},
            "clock_jump": {"rank": [rank], "jump": [-1.5, 100.0]},
            "clock_skew": {"rank": [rank], "rate": [0.5, 2.0], "duration": [10.0]},
            "disk_full": {"rank": [rank], "duration": [UNTIL_RESUBMITTED_S, 0.5]},
            "disk_slow": {"seconds": [0.2], "duration": [2.0]},
            "checkpoint_damaged": {
                "position": [rank[1]],
                "damage": damages,
            },
            "checkpoint_unreadable": {
                "replica": [None, rank[0]] if trainer else [None],
                "duration": [2.0 if trainer else UNTIL_RESUBMITTED_S],
            },
            "store_lost_answer": {"count": [1, 2]},
            "message_delay": {"replica": own, "seconds": [0.05], "duration": brief},
            "message_duplicate": {"replica": own, "share": [0.5], "duration": brief},
            "bandwidth_loss": {"replica": own, "factor": [100.0], "duration": brief},
            "store_restored_old": {"versions": [1, 3]},
            "zombie": {"replica": own, "delay": brief},
            "slow": {"rank": [rank], "part": ["compute", "link"], "factor": [3.0], "duration": brief},
            "donor_slow": {"replica": own, "factor": [100.0], "duration": [10.0]},
            "loader_slow": {"rank": [rank], "seconds": [0.1], "duration": brief},
            "loader_killed": {"rank": [rank], "seconds": [0.2]},
            "launcher_delay": {"replica": own, "seconds": brief},
            "launcher_twice": {"replica": own, "seconds": brief},
            **{
                f"corrupt_{part}": {"rank": [rank], "bits": [1, 2, 3]}
                for part in ("gradient", "parameter", "optimizer")
            },
            "link_flap": {"replica": own, "duration": brief},
            "partition": {"groups": [((rank[0],), (*others, "store"))], "duration": brief},
        }
        if kind in table:
            return table[kind]
        fields = SUPPORTED[kind].__struct_fields__
        target: dict[str, Sequence[Any]] = {"rank": [rank]} if "rank" in fields else {"replica": own}
        return {name: values for name, values in (target | {"duration": brief}).items() if name in fields}

    def simpler(self, case: Case) -> Iterator[Case]:
        """Yield simpler variants of ``case``, such as with one fault fewer, the most promising first."""
        for index in range(len(case)) if case[1:] else ():
            yield case[:index] + case[index + 1 :]
        fault = case[0]
        if case[1:] or fault.step is None or getattr(fault, "operation", None):
            return
        if kind_of(fault) != "job_killed" and "job_killed" in self.kinds:
            yield (v.JobKilled(step=fault.step, point=fault.point),)
        if getattr(fault, "folder", "same") != "same":
            yield (replace(fault, folder="same"),)
        if fault.point != FIRST_POINT and not kind_of(fault).startswith("disk_"):
            yield (replace(fault, point=FIRST_POINT),)
        earlier = sorted(
            {step for step, point, _ in self._onsets if point == fault.point and step < fault.step}
        )
        for step in dict.fromkeys(earlier[:1] + earlier[len(earlier) // 2 :][:1]):
            yield (replace(fault, step=step),)


def _writers(run: Run) -> dict[int, int]:
    """Map each save's step to the replica that wrote it: the one with most file operations. Which other
    replicas touch the files depends on timing."""
    counts = Counter((each.step, each.replica) for each in run.records if isinstance(each, Operation))
    return dict(key for key, _ in reversed(counts.most_common()))


def _common(runs: Sequence[Run], key: Callable[[Record], Any]) -> set[Any]:
    """Return the values of ``key`` that occur among the records of every run. False values do not count."""
    return set.intersection(*(set(filter(None, map(key, run.records))) for run in runs))
