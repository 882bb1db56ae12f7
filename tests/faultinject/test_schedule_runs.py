"""How many jobs a property test takes. A function stands in for the job, so that counting is quick."""

import contextlib
import itertools

import hypothesis
import pytest
from hypothesis import given, settings

from conformance.scale.dry_run import DryRun, Outcome
from faultinject import JobShape, Schedule, kind_of
from faultinject.run_faults import ENDS_A_REPLICA
from faultinject.strategies import run_schedules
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
def test_a_failure_is_reduced_in_twenty_jobs_of_which_none_repeats(seed, max_faults):
    run = Counted()
    with pytest.raises(AssertionError, match=r"steps \[2\]"):
        search(lambda schedule: run("train.py", schedule), seed, max_faults=max_faults)
    assert run.further <= 20 and len(set(run.jobs)) == len(run.jobs)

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
