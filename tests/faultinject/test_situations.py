"""The hard situations are recognised in what a job has logged, and a property test's draws aim at them."""

import pickle
from collections import Counter
from random import Random

import hypothesis
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.database import InMemoryExampleDatabase

from emulator.dry_run.faults import RECOVERED_STEP, draw_faults, spread_out
from faultinject import JobShape, Schedule, ScheduleError, check, dumps, kind_of
from faultinject._aims import aim_at, aimed_at
from faultinject._drawn import draw_schedule
from faultinject._situations import TABLE, Course, Injection, Recogniser, unmet_line
from faultinject._situations import Situation as S
from faultinject.live.effects import NETWORK_KINDS, STORE_KINDS
from faultinject.live.injector import Injector
from faultinject.run_faults import (
    COMMIT_POINTS,
    DONOR_POINTS,
    ENDS_A_REPLICA,
    FETCH_POINTS,
    RESTART_POINTS,
    RESTORE_POINTS,
    STEP_POINTS,
    SUMMING_POINT,
    WHOLE_JOB_KINDS,
)
from faultinject.strategies import run_schedules

SHAPE = JobShape(replicas=3, ranks_per_replica=1)
COURSE = Course(SHAPE, 12, (2, 4, 6, 8, 10, 12))
A, B, C, C2 = (0, 1), (1, 1), (2, 1), (2, 2)


class Job:
    """Writes the event log of three replicas with one rank each, which have trained step 0."""

    def __init__(self):
        self.log = [["meta", 0.0, {"replicas": 3, "ranks_per_replica": 1}]]
        self.time = self.round = self.step = 0
        self.trainers = []
        self.starts(A, B, C).plan([A, B, C], outcome="closed").plan([A, B, C])

    def add(self, kind, *fields):
        self.log.append([kind, self.time, *fields])
        return self

    def starts(self, *lives):
        for life in lives:
            self.add("register", *life)
        return self

    def dies(self, *lives):
        for life in lives:
            self.add("crash", *life, 0, "was ended by SIGKILL")
        return self

    def plan(self, trainers, catchers=(), outcome="committed", unapplied=(), seconds=0.1):
        """End the open round, and open the next."""
        self.time += seconds
        self.step += outcome == "committed"
        plan = {"base_step": self.step, "contributors": trainers, "catchers": catchers}
        self.add(
            "head",
            0,
            1,
            self.round + 1,
            "running",
            None,
            {"round": self.round, "outcome": outcome},
            plan,
            None,
        )
        for life in self.trainers if outcome == "committed" else ():
            if life not in unapplied:
                self.add("applied", *life, 0, self.round, True)
        self.round, self.trainers = self.round + 1, trainers
        return self

    def loses_one(self):
        return self.dies(C).plan([A, B], outcome="closed")

    def fetches(self, steps, replayed):
        """Let the lost replica return with a state transfer that lasts so many ``steps``."""
        first = self.step + 1
        self.starts(C2)
        for _ in range(steps):
            self.plan([A, B], [(*C2, first, [0, 1])])
        if replayed:
            self.add("installed", *C2, 0, first, "", 0, "donors")
        for _ in range(replayed):
            self.add("applied", *C2, 0, self.round, False)
        return self

    def restores(self):
        self.dies(A, B, C).starts((0, 2), (1, 2), C2)
        return self.plan([], [(0, 2, self.step, []), (*C2, -1, [])], outcome="closed")

    def met(self, *injections):
        recogniser = Recogniser()
        assert list(recogniser.watch(self.log)) == self.log
        return set(+recogniser.met(COURSE, [Injection(*each) for each in injections]))


CASES = {
    "no fault": (lambda job: job.plan([A, B, C]), [], set()),
    "a loss": (lambda job: job.loses_one().plan([A, B]), [], {S.REPLICA_AWAY}),
    "two losses": (lambda job: job.dies(B, C).plan([A], outcome="closed"), [], {S.TWO_LOST}),
    "losses in two steps": (
        lambda job: job.loses_one().plan([A, B]).dies(B).plan([A], outcome="closed"),
        [],
        {S.REPLICA_AWAY},
    ),
    "all are lost in a half-reduced step": (Job.restores, [("crash", "ring.ack", 1)], set()),
    "a half-reduced step": (Job.loses_one, [("crash", "ring.ack", 1)], {S.RETRY_AFTER_SUMS}),
    "a loss before the all-reduce": (Job.loses_one, [("crash", "compute.launch", 1)], set()),
    "a loss after the vote": (
        lambda job: job.plan([A, B, C], unapplied=[C]).loses_one(),
        [("crash", "apply.begin", 1)],
        {S.LOST_AFTER_VOTE},
    ),
    "a step that commits without the vote": (
        lambda job: job.plan([A, B, C], unapplied=[C]).loses_one(),
        [("crash", "round.reduced", 1)],
        set(),
    ),
    "a loss in a start": (lambda job: job.loses_one().starts(C2).dies(C2), [], {S.LOST_IN_START}),
    "a loss in a transfer": (
        lambda job: job.loses_one().fetches(1, 0).dies(C2),
        [],
        {S.REPLICA_AWAY, S.LOST_IN_CATCH_UP},
    ),
    "a lost source": (Job.loses_one, [("crash", "donor.send", 1)], {S.SOURCE_LOST}),
    "a delay at a source": (Job.loses_one, [("pause", "donor.send", 1)], set()),
    "a long recovery": (lambda job: job.loses_one().fetches(3, 3), [], {S.REPLICA_AWAY, S.LONG_RECOVERY}),
    "a quick transfer and a slow replay": (lambda job: job.loses_one().fetches(1, 3), [], {S.REPLICA_AWAY}),
    "an unsealed save": (lambda job: job.add("shard", *C, 0, "step-1").loses_one(), [], {S.SAVE_CUT_OFF}),
    "a sealed save": (
        lambda job: job.add("shard", *C, 0, "step-1").add("sealed", *C, 0, "step-1", 1, "").loses_one(),
        [],
        set(),
    ),
    "a restart": (
        lambda job: (
            job.restores()
            .add("installed", 0, 2, 0, 1, "", 0, "checkpoint")
            .plan([(0, 2), (1, 2), C2], outcome="closed")
            .plan([])
        ),
        [],
        {S.RESTART_FROM_CHECKPOINT},
    ),
    "a loss in a restore": (lambda job: job.restores().dies(C2), [], {S.LOST_IN_RESTORE}),
    "a long outage": (
        lambda job: job.plan([A, B], outcome="closed", seconds=20),
        [("partition", "compute.launch", 1)],
        {S.LONG_OUTAGE},
    ),
    "an outage that a step outlasts": (
        lambda job: job.plan([A, B, C], seconds=20),
        [("partition", "compute.launch", 1)],
        set(),
    ),
    "a hang beside an outage": (
        lambda job: job.plan([A, B], outcome="closed", seconds=20).dies(C),
        [("store_slow", "compute.launch", 1)],
        set(),
    ),
    "a fault in step 7 of 12": (lambda job: job, [("pause", "compute.launch", 7)], set()),
    "a fault in step 8 of 12": (lambda job: job, [("pause", "compute.launch", 8)], {S.LATE_FAULT}),
}


@pytest.mark.parametrize("name", CASES)
def test_a_log_shows_exactly_its_situations(name):
    story, injections, expected = CASES[name]
    assert story(Job()).met(*injections) == expected


def test_every_situation_has_a_row_and_a_log():
    assert set(TABLE) == set(S) == set().union(*(expected for _, _, expected in CASES.values()))


@pytest.mark.parametrize(("steps", "step"), [(6, 1), (20, 15), (1000, 995)])
def test_the_first_example_of_every_search_loses_a_replica_as_late_as_it_can_return(steps, step):
    course = Course(JobShape(replicas=3, ranks_per_replica=1), steps)
    assert [fault.step for fault in draw_schedule(0, course, ["crash"], 3)] == [step]


def test_a_job_is_told_only_of_situations_that_it_can_meet():
    alone = Course(JobShape(replicas=1, ranks_per_replica=4), 12)
    assert alone.can_meet() == [S.LOST_AFTER_VOTE, S.LOST_IN_START, S.LATE_FAULT]
    (line,) = unmet_line(dict.fromkeys(alone.can_meet(), 1) | {"late_fault": 0})
    assert "1 of 3" in line and line.endswith(f": {S.LATE_FAULT.words}")
    assert unmet_line({"late_fault": 0}, steps=20)[0].endswith("from step 14 on")


@pytest.mark.parametrize(("replicas", "ranks", "steps"), [(1, 1, 6), (2, 16, 8), (3, 1, 12), (5, 2, 100)])
def test_each_aim_is_valid_and_aims_at_its_situation(replicas, ranks, steps):
    course = Course(JobShape(replicas=replicas, ranks_per_replica=ranks), steps, (2, steps))
    for situation in S:
        for seed in range(20):
            faults = aim_at(situation, course, Random(seed))
            check(Schedule(job=course.shape, faults=faults))
            assert (situation in aimed_at(faults, course)) == (situation in course.can_meet())
            assert all(fault.step < steps for fault in faults)


def examples(strategy, seed, count=20):
    drawn = []

    @hypothesis.seed(seed)
    @settings(max_examples=count, deadline=None, database=None, derandomize=False)
    @given(strategy)
    def test(schedule):
        drawn.append(schedule)

    test()
    return drawn


@pytest.mark.parametrize("seeds", [3, pytest.param(100, marks=[pytest.mark.slow, pytest.mark.nightly])])
def test_twenty_examples_aim_at_every_situation_with_fourteen_kinds(seeds):
    strategy, whole = run_schedules(SHAPE), 0
    for seed in range(seeds):
        cases = [schedule.faults.scaled(COURSE) for schedule in examples(strategy, seed)]
        aims = Counter(situation for faults in cases for situation in aimed_at(faults, COURSE))
        kinds = {kind_of(fault) for faults in cases for fault in faults}
        assert kinds & {*NETWORK_KINDS} and kinds & {*STORE_KINDS} and aims[S.LONG_OUTAGE] <= 2
        whole += set(aims) == set(S) and len(kinds) >= 14
    assert whole >= 0.9 * seeds


def test_a_seed_gives_the_same_examples_after_other_searches():
    strategy = run_schedules(SHAPE)
    first, _ = examples(strategy, 1), examples(strategy, 2)
    assert first == examples(strategy, 1) == pickle.loads(pickle.dumps(first))


@pytest.mark.slow
def test_a_stored_failure_is_the_first_example_of_a_new_process():
    database, seen = InMemoryExampleDatabase(), []

    def search():
        @settings(max_examples=100, deadline=None, database=database, derandomize=False)
        @given(st.booleans(), run_schedules(SHAPE), st.integers(0, 9))
        def test(flag, schedule, number):
            seen.append(dumps(schedule))
            assert "job_killed" not in seen[-1]

        with pytest.raises(AssertionError):
            test()

    search()
    failure = seen[-1]
    seen.clear()
    search()
    assert seen[0] == failure


@pytest.mark.parametrize(
    "limits", [{"kinds": ["crash"]}, {"kinds": ["store_away"]}, {"max_faults": 1}, {"max_step": 0}]
)
def test_a_search_within_limits_gets_all_of_its_examples(limits):
    drawn = examples(run_schedules(SHAPE, **limits), 1)
    faults = [fault for schedule in drawn for fault in schedule.faults]
    assert len(drawn) == 20 and max(len(each.faults) for each in drawn) <= limits.get("max_faults", 3)
    assert all(kind_of(fault) in limits.get("kinds", [kind_of(fault)]) for fault in faults)
    assert max(fault.step for fault in faults) <= limits.get("max_step", 5)


@pytest.mark.parametrize("seed", range(3))
def test_a_test_may_reject_forty_schedules_itself(seed):
    """Hypothesis fails a test after 50 early rejections, among which it counts those of the strategy."""
    calls = []

    @hypothesis.seed(seed)
    @settings(max_examples=11, deadline=None, database=None, derandomize=False)
    @given(run_schedules(SHAPE))
    def search(schedule):
        calls.append(schedule)
        hypothesis.assume(not 3 < len(calls) <= 43)

    search()
    assert len(calls) == 51


@pytest.mark.parametrize("limits", [{"max_faults": 0}, {"max_step": -1}])
def test_limits_that_leave_no_fault_are_refused(limits):
    with pytest.raises(ScheduleError, match=next(iter(limits))):
        run_schedules(SHAPE, **limits)


def test_random_faults_of_starts_and_recoveries_spread_over_a_long_run():
    faults = spread_out(draw_faults(200, 0, SHAPE), SHAPE, 1000)
    for points in (RESTART_POINTS, FETCH_POINTS + DONOR_POINTS, RESTORE_POINTS):
        assert max(fault.step for fault in faults if fault.point in points) > 300


@pytest.mark.parametrize(("count", "seed", "needed"), [(1, 2, 5), (2, 0, 7), (2, 4, 8), (2, 10, 14)])
def test_random_faults_are_spread_out_only_if_the_script_has_room(count, seed, needed):
    shape = JobShape(replicas=2, ranks_per_replica=1)
    drawn = draw_faults(count, seed, shape)
    assert [fault.step for fault in drawn] == [1, 4][:count]
    assert spread_out(drawn, shape, needed) and not spread_out(drawn, shape, needed - 1)


@pytest.mark.parametrize("limits", [{}, {"max_step": 5}, {"max_faults": 1}, {"kinds": ["job_killed"]}])
def test_the_first_drawn_fault_strikes_a_script_that_never_saves(limits):
    for schedule in examples(run_schedules(SHAPE, **limits), 1):
        assert schedule.faults[0].point in (*STEP_POINTS, *COMMIT_POINTS, SUMMING_POINT)


def test_losses_spread_up_to_the_bound():
    drawn = (each for seed in range(3) for each in examples(run_schedules(SHAPE, max_step=5), seed))
    steps = Counter(f.step for each in drawn for f in each.faults if kind_of(f) in ENDS_A_REPLICA)
    assert set(steps) >= {1, 2, 3, 4, 5} and max(steps.values()) < 0.4 * steps.total()


def test_no_random_fault_ends_the_job_in_its_first_recovery():
    for seed in range(200):
        for fault in spread_out(draw_faults(3, seed, SHAPE), SHAPE, 100)[1:]:
            is_in_first_start = not fault.step and fault.point.startswith(("start.", "store."))
            is_later = fault.step >= RECOVERED_STEP + (fault.point in STEP_POINTS)
            assert kind_of(fault) not in WHOLE_JOB_KINDS or is_later or is_in_first_start


def test_a_fault_in_a_recovery_waits_for_the_step_of_the_job(tmp_path):
    def process():
        fault = {"kind": "crash", "rank": [1, 0], "step": 7, "point": "fetch.ask"}
        return Injector([fault], tmp_path, lambda: (replica, 0), {"crash": lambda *_: struck.append(replica)})

    (tmp_path / "lives").mkdir()
    struck = []
    for step, expected in ((6, []), (7, [1])):
        replica = 0
        process().reached("compute.launch", step)
        replica = 1
        process().reached("fetch.ask", 0)
        assert struck == expected
