"""How many jobs a property test takes. A function stands in for the job, so that counting is quick."""

import contextlib
import itertools

import hypothesis
import msgspec
import pytest
from hypothesis import given, settings

from conformance.scale.dry_run import DryRun, Outcome
from faultinject import JobShape, Schedule, kind_of
from faultinject._confirmation import CONFIRMATIONS
from faultinject._situations import Course
from faultinject.run_faults import ENDS_A_REPLICA
from faultinject.strategies import run_schedules
from faultinject.vocabulary import Crash
from ftruntime.protocol.errors import ConfigError

SHAPE = JobShape(replicas=2, ranks_per_replica=4)


class Counted(DryRun):
    """Has a bug that any lost replica shows from step 2 on. If it ``is_silent``, only the summary does."""

    def __init__(self, is_silent=False):
        super().__init__(None)
        self.is_silent, self.has_bug = is_silent, True
        self.jobs, self.failed = [], []

    def _run(self, schedule, words):
        fails = self.has_bug and any(kind_of(f) in ENDS_A_REPLICA and f.step >= 2 for f in schedule.faults)
        self.jobs.append((schedule, words))
        self.failed.append(fails)
        report = f"replicas differ\nsteps {[fault.step for fault in schedule.faults]}"
        return Outcome({"ok": not fails}, report if fails and not self.is_silent else "")

    @property
    def further(self):
        return len(self.jobs) - 1 - self.failed.index(True)


def search(body, seed=1, **drawn):
    @hypothesis.seed(seed)
    @settings(max_examples=30, deadline=None, database=None, derandomize=False)
    @given(run_schedules(SHAPE, **drawn))
    def test(schedule):
        body(schedule)

    test()


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "max_faults"), [(1, 3), (2, 12)])
def test_a_failure_is_reduced_in_twenty_jobs_and_only_its_confirmation_repeats(seed, max_faults):
    run = Counted()
    with pytest.raises(AssertionError, match=r"steps \[2\]"):
        search(lambda schedule: run("train.py", schedule), seed, max_faults=max_faults)
    assert run.further <= 20 and len(set(run.jobs)) == len(run.jobs) - CONFIRMATIONS

    run.has_bug, run.jobs = False, []
    search(lambda schedule: run("train.py", schedule), seed, max_faults=max_faults)
    assert len(run.jobs) > 20, "the next search remembers nothing"


@pytest.mark.slow
def test_the_limit_holds_for_an_assertion_of_the_test_itself():
    def body(schedule):
        assert run("train.py", schedule)["ok"]

    run = Counted(is_silent=True)
    with pytest.raises(AssertionError):
        search(body)
    assert run.further <= 20 and len(set(run.jobs)) == len(run.jobs)


@pytest.mark.slow
def test_the_limit_holds_if_each_example_has_another_command():
    run, numbers = Counted(), itertools.count()
    with pytest.raises(AssertionError, match="replicas differ"):
        search(lambda schedule: run(f"train.py --out {next(numbers)}", schedule))
    assert run.further <= 20


@pytest.mark.slow
def test_bad_input_takes_one_job():
    class Refuses(Counted):
        def _run(self, schedule, words):
            self.jobs.append(schedule)
            raise ConfigError("there is no script")

    run = Refuses()
    with pytest.raises(ConfigError):
        search(lambda schedule: run("train.py", schedule))
    assert len(run.jobs) == 1


def test_a_failure_that_the_test_expects_does_not_end_the_search():
    def body(schedule):
        with contextlib.suppress(AssertionError):
            run("train.py", schedule)
        finished.append(schedule)

    run, finished = Counted(), []
    search(body)
    assert any(run.failed) and len(finished) == 30


def test_a_schedule_runs_again_only_if_the_script_has_changed(tmp_path):
    def body(schedule):
        (tmp_path / "train.py").write_text(next(texts))
        run([tmp_path / "train.py"], Schedule(job=SHAPE))

    run, texts = Counted(), itertools.cycle("ab")
    search(body)
    assert len(run.jobs) == 2


class Racy(DryRun):
    """Fails for a fault from step ``sure`` on. An earlier one fails only in its first ``lucky`` runs."""

    def __init__(self, sure, lucky):
        super().__init__(None)
        self.sure, self.lucky, self.jobs = sure, lucky, []

    def _run(self, schedule, words):
        self.jobs.append(schedule.faults)
        steps = [fault.step for fault in schedule.faults]
        is_lucky = steps and self.jobs.count(schedule.faults) <= self.lucky
        return Outcome(
            {}, f"gradients differ\nsteps {steps}" if is_lucky or max(steps, default=0) >= self.sure else ""
        )


@pytest.mark.parametrize("lucky", [1, 2])
def test_a_smaller_case_that_failed_by_chance_is_not_printed(lucky):
    faults = tuple(Crash(rank=(1, 0), step=step, point="apply.begin") for step in (3, 11))
    with pytest.raises(AssertionError, match=r"steps \[(3, )?11\]$"):
        Racy(sure=9, lucky=lucky)("train.py", Schedule(job=SHAPE, faults=faults))


def test_a_failure_that_does_not_come_again_is_reported_with_that_doubt():
    schedule = Schedule(job=SHAPE, faults=(Crash(rank=(1, 0), step=11, point="apply.begin"),))
    with pytest.raises(AssertionError, match=r"steps \[11\]\n.*failed in 1 of 2 runs"):
        Racy(sure=99, lucky=1)("train.py", schedule)


class Long(DryRun):
    """Passes, and says that its script has 60 steps."""

    def __init__(self):
        super().__init__(None)
        self.steps = []

    def _run(self, schedule, words):
        self.steps += [fault.step for fault in schedule.faults]
        return Outcome({"check": {"course": msgspec.to_builtins(Course(SHAPE, 60, (30, 60)))}}, "")


def test_faults_without_a_bound_spread_over_the_script():
    run = Long()
    search(lambda schedule: run("train.py", schedule))
    assert {step // 20 for step in run.steps} >= {0, 1, 2}


@pytest.mark.parametrize("is_bounded", [True, False], ids=["bounded", "rewritten"])
def test_faults_that_a_test_bounds_or_rewrites_run_as_they_are(is_bounded):
    def body(schedule):
        schedule = schedule if is_bounded else Schedule(job=SHAPE, faults=schedule.faults[:2])
        given.update(fault.step for fault in schedule.faults)
        run("train.py", schedule)

    run, given = Long(), set()
    search(body, **({"max_step": 3} if is_bounded else {}))
    assert set(run.steps) == given and max(given) == (3 if is_bounded else 5)
