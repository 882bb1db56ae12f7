"""Searches the restart policy: a job that progresses is never ended, one that cannot always is, and a
preemption costs no retry. The models know only what happened, and none of the policy's counts."""

import copy
import inspect
import itertools
import textwrap
from collections import Counter

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test
from msgspec.structs import replace

from ftruntime.health.failure_record import FailureRecord
from ftruntime.health.step_count import StepCount
from ftruntime.launch.rules.failure import Cause, Ended, Failure
from ftruntime.launch.rules.job_progress import JobProgress
from ftruntime.launch.rules.join_deadline import JoinDeadlines
from ftruntime.launch.rules.plain_script import PlainScript
from ftruntime.launch.rules.restart_policy import RestartPolicy
from ftruntime.launch.rules.supervisor import TRIES, Backoff, Limits, ProcessState, Supervisor
from ftruntime.protocol.head import Commit, Steering
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.ledger import SampleRange
from tests.ftruntime.protocol.builders import head_of, job, train_plan

CONFIG = job(replicas=3)
FIRST = head_of(CONFIG, train_plan(CONFIG, 1))
BACKOFF = Backoff(1.0, 1.0, 300.0)
KILLED, ERROR = Failure("SIGKILL", Ended.KILLED), Failure("exit 1", Ended.ERROR)
RAISED = ERROR._replace(record=FailureRecord(1, "KeyError", "KeyError"))
TERMINATED = Failure("SIGTERM", Ended.KILLED, terminated=True)
UNSTARTED = Failure("it cannot be started", Ended.UNSTARTED)
START_FAILURES = st.sampled_from([KILLED, ERROR, TERMINATED, UNSTARTED])
FAILURES = st.sampled_from([KILLED, ERROR, RAISED, Failure("hang", Ended.HUNG)])
REPLICAS = st.integers(0, 2)
DOOMS = ("fails to start", "hangs at its start", "fails at a step", "rolls back", "has no hosts")
SEARCH = settings(
    max_examples=25,
    stateful_step_count=25,
    deadline=None,
    database=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
)


class TrainerJob:
    """A job of Trainers. ``setbacks`` counts each replica's failures since it trained a highest step."""

    def __init__(self, replicas, needed, limits):
        self.policy = Supervisor(range(replicas), BACKOFF, limits)
        self.replicas, self.needed = range(replicas), needed
        self.now = self.step = self.highest = 0
        self.joined, self.setbacks, self.ends = {}, Counter(), Counter()
        self.failures = Counter()

    def in_state(self, state):
        return [replica for replica in self.replicas if self.policy[replica].state is state]

    def start(self, replica, joins):
        if self.policy.may_start(replica):
            self.policy.started(replica, self.now)
        if joins and replica in self.in_state(ProcessState.RUNNING):
            self.joined[replica] = self.ends[replica] + 1
            self.policy.registered(replica, self.joined[replica])
            self.show(self.step)

    def show(self, step):
        self.step = step
        members = tuple(itertools.starmap(MemberId, sorted(self.joined.items())))
        base = replace(FIRST.plan.base, step=step, ledger=(step,) * 3)
        ranges = tuple((SampleRange(member.replica, step, 1),) for member in members)
        plan = replace(FIRST.plan, base=base, contributors=members, ranges=ranges)
        chain = FIRST.chain[0], Commit(step, str(step), step, members)
        self.policy.see_head(replace(FIRST, plan=plan, chain=chain), self.now)

    def commit(self):
        if len(self.joined) >= self.needed:
            self.show(self.step + 1)
        if self.step > self.highest:
            self.highest = self.step
            for replica in self.joined:
                self.setbacks[replica] = 0

    def end(self, replica, end, is_setback=True):
        if replica in self.in_state(ProcessState.RUNNING):
            self.policy.failed(replica, end, self.now)
            self.policy.gone(replica)
            self.joined.pop(replica, None)
            self.setbacks[replica] += is_setback
            self.failures[replica] += is_setback
            self.ends[replica] += 1

    def suffer(self, doom, failure):
        """Let every replica fail once, without a new highest step."""
        self.now += 100
        for replica in self.in_state(ProcessState.RESTING):
            if doom == "has no hosts":
                self.policy.lacks_hosts(replica, self.now)
            else:
                self.start(replica, joins="start" not in doom)
        if doom == "rolls back" and self.highest:
            self.show(0)
            self.commit()
        for replica in self.in_state(ProcessState.RUNNING):
            looks = (self.policy.look(replica, False, True) for _ in range(5 << 9))
            hang = next(filter(None, looks), None) if doom == "hangs at its start" else failure
            if hang is not None:
                self.end(replica, hang)


class Trainers(RuleBasedStateMachine):
    @initialize(
        replicas=st.integers(1, 3),
        needed=st.integers(1, 3),
        tries=st.sampled_from([2, 1, None]),
        most=st.sampled_from([None, None, 3]),
    )
    def launch(self, replicas, needed, tries, most):
        self.job = TrainerJob(replicas, min(needed, replicas), Limits(tries, most, first_hosts_s=600))
        self.tries, self.most = tries or TRIES, most

    def running(self, replica, joins):
        replica %= len(self.job.replicas)
        self.job.start(replica, joins)
        return replica

    @rule(steps=st.integers(1, 3), seconds=st.sampled_from([1, 1000]))
    def train(self, steps, seconds):
        for replica in self.job.replicas:
            self.job.start(replica, joins=True)
        for _ in range(steps):
            self.job.now += seconds
            self.job.commit()

    @rule(replica=REPLICAS, joins=st.booleans(), failure=FAILURES, lost_steps=st.integers(0, 2))
    def fail(self, replica, joins, failure, lost_steps):
        self.job.end(self.running(replica, joins), failure)
        if self.job.step and not self.job.joined:
            self.job.show(max(0, self.job.step - lost_steps))

    @rule(replica=REPLICAS, joins=st.booleans(), end=FAILURES, is_announced=st.booleans())
    def preempt_host(self, replica, joins, end, is_announced):
        replica = self.running(replica, joins)
        if is_announced:
            self.job.policy.announced(replica, Cause.PREEMPTED)
        self.job.end(replica, end._replace(lost_host=not is_announced), is_setback=False)

    @rule(end=FAILURES)
    def a_preempted_job_loses_no_replica_and_blames_no_host(self, end):
        fork = copy.deepcopy(self.job)
        for replica in fork.replicas:
            fork.start(replica, joins=False)
        fork.policy.end_job()
        for replica in fork.in_state(ProcessState.RUNNING):
            fork.end(replica, end._replace(node="a"))
            assert fork.policy[replica].state is ProcessState.RESTING
            assert not (fork.policy.may_blame(replica) or fork.policy.may_start(replica))

    @rule(replica=REPLICAS, failure=st.sampled_from([KILLED, ERROR]))
    def failed_starts_cost_no_replica_while_another_trains(self, replica, failure):
        fork = copy.deepcopy(self.job)
        replica %= len(fork.replicas)
        for other in set(fork.replicas) - {replica}:
            fork.start(other, joins=True)
        if self.most is None and len(fork.joined) >= fork.needed and fork.policy.may_start(replica):
            for _ in range(2 * self.tries):
                fork.now += 100
                fork.commit()
                fork.start(replica, joins=False)
                fork.end(replica, failure._replace(node="a"))
                assert fork.policy.may_start(replica) and not fork.policy[replica].verdict.bad_node

    @rule(doom=st.sampled_from(DOOMS), failure=FAILURES, is_preempted=st.booleans())
    def a_job_that_cannot_progress_is_ended(self, doom, failure, is_preempted):
        fork = copy.deepcopy(self.job)
        never_ran = not (fork.highest or fork.ends) and (doom, failure) == ("fails to start", ERROR)
        for replica in fork.replicas:
            fork.end(replica, KILLED._replace(lost_host=True))
        for _ in range(self.tries if never_ran else 8):  # 600 s of patience pass in seven of these
            fork.suffer(doom, failure)
            if fork.policy.cannot_go_on(fork.needed, fork.now):
                return
            if is_preempted and doom != "has no hosts":
                fork.start(0, joins=False)
                fork.end(0, KILLED._replace(lost_host=True))
        raise AssertionError(f"a job that {doom} is restarted for ever")

    @rule(
        replica=REPLICAS,
        others=st.sampled_from(["train", "evaluate", "export"]),
        lost=REPLICAS,
        has_spare=st.booleans(),
    )
    def a_break_ends_only_a_job_that_waits_for_that_replica(self, replica, others, lost, has_spare):
        fork = copy.deepcopy(self.job)
        for number in fork.replicas:
            fork.start(number, joins=True)
        if fork.in_state(ProcessState.AWAY):
            return
        replica %= len(fork.replicas)
        assert not any(fork.policy.look(number, True, True) for number in fork.joined)
        fork.policy.gone(replica)
        del fork.joined[replica]
        fork.end(lost, KILLED._replace(lost_host=True))
        returning = fork.in_state(ProcessState.RESTING)
        if returning and not has_spare:
            fork.policy.lacks_hosts(returning.pop(), fork.now)
        for number in fork.joined:
            fork.policy.paused(number, others != "train")
            if others == "export":
                fork.policy.left_loop(number)
        is_stuck = others == "train" and 0 < len(fork.joined) < fork.needed - len(returning)
        for looks in range(1, 9):
            fork.now += fork.policy.look_s
            assert not any(fork.policy.look(number, True, True) for number in fork.joined)
            is_overdue = looks * fork.policy.look_s > 600
            assert bool(fork.policy.cannot_go_on(fork.needed, fork.now)) == (is_stuck and is_overdue)

    @invariant()
    def only_failures_without_progress_end_anything(self):
        job = self.job
        beyond = {r for r in job.replicas if self.most is not None and job.failures[r] > self.most}
        spent = {r for r in job.replicas if job.setbacks[r] >= self.tries} | beyond
        assert beyond <= set(job.in_state(ProcessState.AWAY)) <= spent
        assert spent or not job.policy.cannot_go_on(job.needed, job.now)


class FailingStarts(RuleBasedStateMachine):
    """One replica joins a job, and all others fail at every start."""

    @initialize(replicas=st.integers(2, 3), needed=st.integers(1, 2), tries=st.integers(1, 2))
    def launch(self, replicas, needed, tries):
        self.job, self.tries = TrainerJob(replicas, needed, Limits(tries)), tries
        self.job.start(0, joins=True)
        self.others = self.job.replicas[1:]

    def fail_all(self, job, failure):
        job.now += 100
        job.commit()
        for replica in set(self.others) - set(job.joined):
            job.policy.started(replica, job.now, missing=(1,) if failure is UNSTARTED else ())
            job.end(replica, failure)
            assert not job.policy.last_tries()

    @rule(failure=START_FAILURES)
    def fail(self, failure):
        if not self.job.policy.cannot_go_on(self.job.needed, self.job.now):
            self.fail_all(self.job, failure)

    @rule(failure=START_FAILURES)
    def only_a_job_that_needs_one_of_them_ends(self, failure):
        fork = copy.deepcopy(self.job)
        for _ in range(8):  # 600 s of patience pass in seven of these
            self.fail_all(fork, failure)
        assert bool(fork.policy.cannot_go_on(fork.needed, fork.now)) == (fork.needed > 1)

    @rule(has_trained=st.booleans(), is_finished=st.booleans())
    def the_end_waits_only_for_those_with_tries_left(self, has_trained, is_finished):
        fork = copy.deepcopy(self.job)
        if has_trained:
            for replica in self.others:
                fork.start(replica, joins=True)
            fork.commit()
            for replica in self.others:
                fork.end(replica, KILLED._replace(lost_host=True))
        spent = list(self.others) if not has_trained and fork.ends[1] >= self.tries else []
        if is_finished:  # before the first replica exits, since it may wait for them
            last = Commit(99, "99", 99, (MemberId(0, 1),))
            fork.policy.see_head(replace(FIRST, until=99, chain=(FIRST.chain[0], last)), fork.now)
            assert fork.in_state(ProcessState.AWAY) == spent
        else:
            fork.policy.gone(0)
            assert fork.policy.last_tries() == spent

    @rule()
    def preemptions_end_no_job_that_has_trained(self):
        fork = copy.deepcopy(self.job)
        for replica in self.others:
            fork.start(replica, joins=True)
        fork.commit()
        for replica in self.others:
            fork.end(replica, TERMINATED)
        for _ in range(8):
            self.fail_all(fork, TERMINATED)
            assert not fork.policy.cannot_go_on(fork.needed, fork.now)


class ResumingScript(RuleBasedStateMachine):
    """A script without a Trainer that resumes, with an optimizer that ``counts`` its steps or does not."""

    @initialize(counts=st.booleans(), most=st.sampled_from([None, None, 8]))
    def launch(self, counts, most):
        self.policy = Supervisor([0], BACKOFF, Limits(max_restarts=most, is_plain=True))
        self.counts, self.most = counts, most
        self.saved = self.ends = self.setbacks = 0

    def train(self, policy, steps):
        policy.started(0, 0.0)
        if steps and self.counts:
            policy.see_steps(0, StepCount(self.saved + steps, steps, began=self.saved, began_at=1.0))
        elif steps:
            policy.see_steps(0, StepCount(steps, steps, began_at=1.0, loaded_at=self.saved))

    def end(self, policy, end):
        policy.failed(0, end, 1.0)
        return policy.gone(0).state is ProcessState.AWAY

    @rule(
        steps=st.integers(1, 4),
        saves=st.booleans(),
        end=st.sampled_from([KILLED, ERROR._replace(for_good=True), Failure("exit 75", Ended.LEFT)]),
    )
    def fail(self, steps, saves, end):
        if self.policy.may_start(0):
            self.train(self.policy, steps + 4 * saves)
            is_ended = any(self.policy.look(0, True, True) for _ in range(60 if self.most else 70))
            assert not is_ended, "it still works"
            is_over = self.end(self.policy, end)
            self.ends += 1
            self.setbacks += 1
            if self.most is None:
                assert not is_over or self.setbacks >= TRIES
            else:
                assert is_over == (self.ends > self.most)
            if saves:
                self.saved, self.setbacks = self.saved + steps + 4, 0

    @rule(steps=st.integers(0, 4))
    def preempt_host(self, steps):
        if self.policy.may_start(0):
            self.train(self.policy, steps)
            self.ends += 1
            is_over = self.end(self.policy, self.policy.succeeded(lost_host=True))
            assert is_over == (self.most is not None and self.ends > self.most)

    @rule(steps=st.integers(1, 4))
    def a_script_that_saves_no_more_is_ended(self, steps):
        fork = copy.deepcopy(self.policy)
        for _ in range(TRIES if self.most is None else self.most + 1 - self.ends):
            if fork.may_start(0):
                self.train(fork, steps)
                self.end(fork, ERROR)
            else:
                assert self.most is None, "it gets all the restarts that were asked for"
        assert not fork.may_start(0)


class RaisingScript(RuleBasedStateMachine):
    """A script without a Trainer whose starts end in one of two exceptions, each at a new highest step."""

    @initialize(most=st.sampled_from([None, None, 100]))
    def launch(self, most):
        self.policy = Supervisor([0], BACKOFF, Limits(max_restarts=most, is_plain=True))
        self.most, self.step, self.since_save = most, 0, []

    @rule(
        error=st.integers(0, 2),
        saves=st.sampled_from([{}, {}, {"saves": 1}, {"has_written": True}]),
        end=st.just(ERROR)
        | st.sampled_from([KILLED, ERROR._replace(gpu_error=True), ERROR._replace(lost_host=True)]),
    )
    def fail(self, error, saves, end):
        if self.policy.may_start(0):
            self.step += 1
            self.policy.started(0, 0.0)
            self.policy.see_steps(0, StepCount(self.step, self.step, began_at=1.0, error=error, **saves))
            self.policy.failed(0, end, 1.0)
            self.since_save = [*([] if saves else self.since_save), (error, end)]
            is_repeated = error > 0 and self.since_save.count((error, ERROR)) == 2
            assert (self.policy.gone(0).state is ProcessState.AWAY) == (is_repeated and self.most is None)


def test_a_script_that_resumes_from_saves_which_are_not_seen_may_repeat_an_error():
    script = PlainScript(is_expected=True, is_asked=False)
    for start in range(4):
        script.see(StepCount(5, 5, began_at=1.0, loaded_at=start, error=1))
        assert not script.failed(ERROR, Cause.FAILURE)


def test_a_replica_holds_the_only_copy_until_another_has_trained_with_it():
    pair = TrainerJob(2, 1, Limits())
    pair.start(0, joins=True)
    pair.start(1, joins=False)
    assert not pair.policy.holds_only_copy(0)
    pair.commit()
    assert [pair.policy.holds_only_copy(replica) for replica in (0, 1)] == [True, False]
    pair.start(1, joins=True)
    pair.commit()
    assert not pair.policy.holds_only_copy(0)
    pair.end(1, KILLED)
    assert pair.policy.holds_only_copy(0)


@pytest.mark.parametrize("goal", [None, 9], ids=["relaunch with more steps", "tell stop 5"])
def test_only_an_exit_that_crosses_an_order_to_go_on_ends_the_job_at_once(goal):
    pair = TrainerJob(2, 2, Limits())
    pair.start(0, joins=True)
    pair.start(1, joins=True)
    finished = replace(FIRST, until=1, chain=(FIRST.chain[0], Commit(1, "1", 1, ())))
    pair.policy.see_head(finished, 0.0)
    pair.policy.see_head(replace(finished, until=5, steering=Steering(goal=goal)), 0.0)
    pair.policy.gone(0)
    assert bool(pair.policy.cannot_go_on(2, 0.0)) == (goal is not None)
    assert not pair.policy.cannot_go_on(1, 0.0)


@pytest.mark.parametrize("until", [1, 9], ids=["last step", "break"])
@pytest.mark.parametrize(("first", "state"), [(0, ProcessState.DONE), (1, ProcessState.AWAY)])
def test_a_finished_job_has_failed_if_its_main_replica_finds_no_hosts_to_export(first, state, until):
    pair = TrainerJob(2, 2, Limits())
    pair.start(0, joins=True)
    last = Commit(1, "1", 1, (MemberId(first, 1),))
    pair.policy.see_head(replace(FIRST, until=until, chain=(FIRST.chain[0], last)), 0.0)
    pair.policy.gone(0)
    pair.policy.lacks_hosts(1, 0.0)
    verdicts = (pair.policy.stop_waiting(1, now) for now in (1.0, 601.0))
    assert (next(verdicts) or next(verdicts)).state is state


@pytest.mark.parametrize("machine", [Trainers, FailingStarts, ResumingScript, RaisingScript])
def test_only_and_all_jobs_that_cannot_progress_are_ended(machine):
    run_state_machine_as_test(machine, settings=SEARCH)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Trainers, FailingStarts, ResumingScript, RaisingScript])
def test_the_same_in_as_many_histories_as_the_planted_bugs_get(machine):
    run_state_machine_as_test(machine, settings=settings(SEARCH, max_examples=300))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "owner", "method", "take", "put"),
    [
        (Trainers, Supervisor, "_cause", "if self.is_ending", "if False"),
        (Trainers, Supervisor, "_cause", "if end.lost_host", "if False"),
        (Trainers, Supervisor, "_cause", "announced is not None", "announced is Cause.PLANNED"),
        (Trainers, Supervisor, "_count_start", "Cause.PREEMPTED", "Cause.PLANNED"),
        (Trainers, Supervisor, "_count_restart", "Cause.PREEMPTED", "Cause.PLANNED"),
        (Trainers, Supervisor, "_starts_elsewhere", "end.gpu_error and not end.node", "True"),
        (Trainers, Supervisor, "_starts_elsewhere", "any(other.policy.proved for other in others)", "True"),
        (Trainers, Supervisor, "_waited_s", "if since is None", "if True"),
        (Trainers, Supervisor, "may_blame", "Cause.JOB_ENDS", "None"),
        (Trainers, Supervisor, "look", "life.is_paused or ", ""),
        (Trainers, Supervisor, "look", " and self._one_is_done", ""),
        (Trainers, Supervisor, "_quorum_has_exited", "> LOOKS", "> 0"),
        (Trainers, Supervisor, "_quorum_has_exited", " - returning", ""),
        (Trainers, Supervisor, "_quorum_has_exited", "<= self._limits.hosts_s", ">= 0"),
        (Trainers, RestartPolicy, "failed", "self.immediate + 1", "0"),
        (Trainers, JobProgress, "see", "f.step >= head.end.step", "True"),
        (Trainers, JobProgress, "see", "f.step >= head.end.step or f.samples", "False"),
        (Trainers, JobProgress, "failed", "if at_start or", "if True or"),
        (Trainers, JobProgress, "cannot_start", "> self._patience_s", "< 0"),
        (Trainers, JoinDeadlines, "look", "self._looks[replica] += 1", "return ''"),
        (FailingStarts, Supervisor, "_count_failure", "end.terminated", "False"),
        (FailingStarts, Supervisor, "_count_failure", " or self[number].policy.proved", ""),
        (FailingStarts, Supervisor, "_count_failure", "end.how is Ended.UNSTARTED", "False"),
        (FailingStarts, Supervisor, "last_tries", "if is_last", "if False"),
        (FailingStarts, Supervisor, "last_tries", " and one.policy.is_out_of_tries", ""),
        (ResumingScript, JoinDeadlines, "look", "self._wants_restarts or", "True or"),
        (ResumingScript, JobProgress, "see_steps", "count.loaded_at", "0"),
        (ResumingScript, JobProgress, "see_steps", "> self._furthest", ">= self._furthest"),
        (ResumingScript, Supervisor, "failed", "end.of_plain_script()", "end"),
        (ResumingScript, Supervisor, "failed", "if self._only_restarts_count", "if False"),
        (ResumingScript, PlainScript, "failed", "cause is Cause.FAILURE", "True"),
        (RaisingScript, PlainScript, "failed", "not self._is_asked and ", ""),
        (RaisingScript, PlainScript, "_count_error", "if is_of_script", "if True"),
        (RaisingScript, PlainScript, "_count_error", " or count.has_written", ""),
        (RaisingScript, PlainScript, "_count_error", "if error:", "if False:"),
    ],
)
def test_the_search_catches_a_bug_in_each_rule(monkeypatch, machine, owner, method, take, put):
    source, made = textwrap.dedent(inspect.getsource(getattr(owner, method))), {}
    assert take in source
    exec(source.replace(take, put), vars(inspect.getmodule(owner)), made)
    monkeypatch.setattr(owner, method, made[method])
    search = settings(SEARCH, max_examples=2000, phases=[Phase.generate], report_multiple_bugs=False)
    with pytest.raises(AssertionError):
        run_state_machine_as_test(machine, settings=search)
