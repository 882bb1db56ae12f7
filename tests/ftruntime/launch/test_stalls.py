"""When the launcher ends a replica as stuck, and what that costs it, without processes."""

import pytest
from msgspec.structs import replace

from ftruntime.checkpoints.notes import write_note
from ftruntime.health.failure_record import FailureRecord
from ftruntime.health.heartbeat import ON_HOST, Cleanup, Condition, RankError, Vitals
from ftruntime.health.step_count import StepCount
from ftruntime.launch._stall_note import FILE, StallNote
from ftruntime.launch.rules.failure import Ended, Failure
from ftruntime.launch.rules.supervisor import Backoff, Limits, ProcessState, Supervisor
from ftruntime.protocol.head import Checkpoint, Commit
from tests.ftruntime.protocol.builders import head_of, job, lives, train_plan

CONFIG = job()
FIRST = head_of(CONFIG, train_plan(CONFIG, 1, lives(0)))
BACKOFF = Backoff(1.0, 1.0, 300.0)
HUNG = Failure("it hangs", Ended.HUNG)
LOADER, OTHER_LINE, COLLECTIVE = ON_HOST | 1, ON_HOST | 2, 3


class OnlyReplica:
    def __init__(self, steps=3, step_s=1, round_s=60.0, **limits):
        self.supervisor = Supervisor([0], BACKOFF, Limits(**limits))
        self.round_s = round_s
        self.start(0)
        for _ in range(steps):
            self.train(step_s)

    def start(self, step):
        self.supervisor.started(0, 0.0)
        self.supervisor.registered(0, 1)
        self.show(step)

    def show(self, step, is_saved=False):
        self.step = step
        chain = FIRST.chain[0], Commit(step, str(step), step, lives(0))
        saves = (Checkpoint(step=step, lineage=str(step), name="saved", ledger=()),) * is_saved
        self.supervisor.see_head(replace(FIRST, chain=chain, checkpoints=saves), 0.0)

    def ended_after_s(self, condition=Condition.BUSY, seconds=2000, has_store=True, site=LOADER, outage_s=0):
        """Stall until the kill. Saves fail during the first ``outage_s``."""
        for second in range(1, seconds + 1):
            self.stuck = self.supervisor.poll(0, Vitals(condition, 0, self.round_s, site=site), has_store)
            if self.stuck and not self.stuck.can_save:
                return second
            if self.stuck and second > outage_s:
                self.show(self.step, is_saved=True)
        return None

    def train(self, seconds, site=LOADER):
        assert self.ended_after_s(seconds=seconds, site=site) is None
        self.show(self.step + 1)

    def hang(self, site, retry_s=1):
        """Return how long a hang lasts, and train on after its restart."""
        seconds = self.ended_after_s(site=site)
        assert self.restarts()
        for step_s in (retry_s, 1, 1):
            self.train(step_s, site)
        return seconds

    def restarts(self, end=HUNG, lost_steps=0):
        self.supervisor.failed(0, end, 100.0)
        if self.supervisor.gone(0).state is ProcessState.AWAY:
            return False
        self.start(self.step - lost_steps)
        return True


@pytest.mark.parametrize(
    ("given", "limit_s"),
    [
        ({}, 60),
        ({"step_s": 90}, 270),
        ({"step_s": 500}, 1000),
        ({"steps": 0}, 600),
        ({"step_s": 20, "round_s": 30.0}, 30),
        ({"hang_s": 1500}, 1500),
        ({"hang_s": float("inf")}, None),
        ({"hang_s": 20}, 20),
    ],
    ids=str,
)
def test_the_default_limit_grows_with_the_steps_and_a_given_one_is_obeyed(given, limit_s):
    assert OnlyReplica(**given).ended_after_s() == limit_s


@pytest.mark.parametrize("name", ["IDLE", "SAVING", "PAUSED", "UNWATCHED", "UNREACHABLE"])
def test_a_replica_that_waits_for_a_reason_is_not_stuck(name):
    assert OnlyReplica().ended_after_s(Condition[name]) is None


def test_a_replica_is_not_stuck_while_it_advances_or_the_store_is_away():
    supervisor = OnlyReplica().supervisor
    assert not any(supervisor.poll(0, Vitals(Condition.BUSY, second // 50, 60.0)) for second in range(500))
    assert OnlyReplica().ended_after_s(has_store=False) is None


@pytest.mark.parametrize("blind", [{"condition": Condition.UNREACHABLE}, {"has_store": False}], ids=str)
def test_a_stall_neither_ends_nor_grows_while_the_launcher_cannot_judge_it(blind):
    replica = OnlyReplica()
    assert replica.ended_after_s(seconds=40) is None and replica.ended_after_s(seconds=100, **blind) is None
    assert replica.ended_after_s() == 20


def test_an_early_restart_is_free_and_the_next_attempt_gets_the_full_limit_and_counts():
    replica = OnlyReplica(max_restarts=0, tries=1)
    assert replica.ended_after_s() == 60 and replica.restarts()
    assert replica.ended_after_s() == 600 and not replica.restarts()


@pytest.mark.parametrize("step_s", [1, 20, 90, 500])
def test_raising_a_setting_never_shortens_the_limit(step_s):
    def limit_s(round_s, hang_s):
        replica = OnlyReplica(steps=1, step_s=step_s, round_s=round_s, hang_s=hang_s)
        replica.train(step_s)
        return replica.ended_after_s()

    table = [[limit_s(round_s, hang_s) for round_s in (19, 21, 60, 61)] for hang_s in (599, 600, 601)]
    assert all(list(line) == sorted(line) for line in (*table, *zip(*table, strict=True)))


def test_a_busy_replica_is_ended_only_once_its_save_has_completed():
    assert 200 < OnlyReplica().ended_after_s(outage_s=200) < 210


@pytest.mark.parametrize(
    ("is_saved", "setting", "limit_s"), [(False, "FTHSDP_HANG_SECONDS", 600), (True, "timeouts.round", 60)]
)
@pytest.mark.parametrize(("name", "code", "culprit"), [("SILENT", "frozen", None), ("BLOCKED", "hang", 0)])
def test_a_replica_that_cannot_save_gets_the_full_limit_unless_it_is_saved(
    name, code, culprit, is_saved, setting, limit_s
):
    replica = OnlyReplica(max_restarts=0)
    replica.show(replica.step, is_saved)
    assert replica.ended_after_s(Condition[name]) in (limit_s, limit_s + 1)
    stuck = replica.stuck
    assert (stuck.code, min(stuck.culprits, default=None), stuck.limit.setting, stuck.limit.seconds) == (
        code,
        culprit,
        setting,
        limit_s,
    )
    assert replica.restarts() == is_saved


@pytest.mark.parametrize(("site", "retry_s"), [(LOADER, 1), (LOADER, 100), (COLLECTIVE, 100)])
def test_a_long_wait_that_recurs_costs_two_restarts_and_slows_no_hang_elsewhere(site, retry_s):
    replica = OnlyReplica()
    assert [replica.hang(site, retry_s) for _ in range(2)] == [60, 60]
    for seconds in [100, 1, 1, 400, 1, 1]:
        replica.train(seconds, site)
    assert replica.hang(OTHER_LINE) == 60


@pytest.mark.parametrize(("site", "third_s"), [(LOADER, 600), (COLLECTIVE, 60)])
def test_of_many_hangs_at_one_line_at_most_the_third_is_slow(site, third_s):
    replica = OnlyReplica()
    assert [replica.hang(site) for _ in range(7)] == [60, 60, third_s, 60, 60, 60, 60]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_later_launch_remembers_a_long_wait(tmp_path, is_damaged):
    first = OnlyReplica()
    note = StallNote(tmp_path, first.supervisor.stalls)
    for _ in range(2):
        first.hang(LOADER)
        note.update()
    if is_damaged:
        (tmp_path / FILE).write_text((tmp_path / FILE).read_text().replace("twice", "healthy"))
    later = OnlyReplica()
    StallNote(tmp_path, later.supervisor.stalls)
    assert later.ended_after_s() == (60 if is_damaged else 600)


def test_a_note_of_format_2_keeps_its_start_and_slows_no_hang(tmp_path):
    write_note(tmp_path / FILE, {"start_s": 45.0, "retried_s": 280.0}, 2)
    replica = OnlyReplica()
    StallNote(tmp_path, replica.supervisor.stalls)
    assert (replica.supervisor.stalls.sound.start_s, replica.ended_after_s()) == (45, 60)


def test_a_slow_first_step_of_an_earlier_launch_slows_no_hang(tmp_path):
    write_note(tmp_path / FILE, {"start_s": 340.0}, 3)
    replica = OnlyReplica(steps=0)
    StallNote(tmp_path, replica.supervisor.stalls)
    replica.train(1)
    assert replica.ended_after_s() == 60


def test_a_wait_that_moves_to_another_step_cannot_restart_a_job_for_ever():
    replica = OnlyReplica(steps=9)
    for _ in range(2):
        assert replica.ended_after_s() == 60 and replica.restarts(lost_steps=2)
    assert replica.ended_after_s() == 600


def test_a_suspended_rank_gets_no_more_time_at_its_second_attempt():
    replica = OnlyReplica(step_s=90, max_restarts=0)
    assert replica.ended_after_s(Condition.SUSPENDED) == 61 and replica.restarts()
    assert replica.ended_after_s(Condition.SUSPENDED) == 61 and not replica.restarts()


@pytest.mark.parametrize("how", [{"lost_host": True}, {"terminated": True}], ids=str)
def test_max_restarts_counts_a_preemption_only_without_a_trainer(how):
    end = Failure("SIGTERM", Ended.KILLED, **how)
    assert OnlyReplica(max_restarts=0).restarts(end)
    plain = Supervisor([0], BACKOFF, Limits(max_restarts=0, is_plain=True))
    plain.started(0, 0.0)
    assert plain.failed(0, end, 1.0).state is ProcessState.AWAY


@pytest.mark.parametrize("max_restarts", [None, 0, 3])
def test_a_spinning_script_without_a_trainer_is_ended_only_if_it_may_be_restarted(max_restarts):
    supervisor = Supervisor([0], BACKOFF, Limits(max_restarts=max_restarts, is_plain=True))
    supervisor.started(0, 0.0)
    supervisor.see_steps(0, StepCount(step=25, signs=25))
    assert any(supervisor.look(0, works=True, has_store=True) for _ in range(61)) == bool(max_restarts)


@pytest.mark.parametrize(("held", "state"), [("9", ProcessState.DONE), ("4", ProcessState.RESTING)])
def test_a_hung_start_is_not_repeated_once_another_replica_has_exited_with_the_unsaved_end(held, state):
    supervisor = Supervisor([0, 1], BACKOFF, Limits())
    for replica in (0, 1):
        supervisor.started(replica, 0.0)
    supervisor.registered(0, 1)
    supervisor.holds(0, held)  # an earlier state, if it has left its loop with break
    supervisor.see_head(replace(FIRST, until=9, chain=(FIRST.chain[0], Commit(9, "9", 9, lives(0)))), 0.0)
    supervisor.gone(0)
    assert not any(supervisor.look(1, works=False, has_store=True) for _ in range(2))
    assert bool(supervisor.poll(1, Vitals())) == (state is ProcessState.DONE)
    assert supervisor.failed(1, HUNG, 240.0).state is state


@pytest.mark.parametrize(("is_plain", "ended_at"), [(True, 160), (False, 60)])
def test_uncounted_work_of_a_script_without_a_trainer_is_spared_while_it_advances(is_plain, ended_at):
    supervisor = Supervisor([0], BACKOFF, Limits(max_restarts=3, is_plain=is_plain))
    supervisor.started(0, 0.0)

    def is_ended(look):
        supervisor.poll(0, Vitals(advances=min(look, 100)))
        return supervisor.look(0, works=True, has_store=True)

    assert next(filter(is_ended, range(200))) == ended_at


def raised(waits=True, advances=0, condition=Condition.UNWATCHED):
    error = RankError(FailureRecord(3, "KeyError", "KeyError: 1"), 1, 0.0, 60.0)
    return Vitals(condition, advances, cleanup=Cleanup(error, waits))


def exit_ended_after_s(vitals_at, **limits):
    supervisor = OnlyReplica(**limits).supervisor
    verdicts = ((second, supervisor.poll(0, vitals_at(second))) for second in range(1, 2000))
    return next((second for second, stuck in verdicts if stuck and not stuck.can_save), None)


@pytest.mark.parametrize(
    ("vitals_at", "limits", "seconds"),
    [
        (lambda second: raised(), {}, 60),
        (lambda second: raised(), {"hang_s": 1000.0}, 1000),
        (lambda second: raised(waits=second > 300), {}, 360),
        (lambda second: raised()._replace(unchanged_s=40.0), {}, 21),
        (lambda second: Vitals(Condition.UNREACHABLE) if 30 < second <= 40 else raised(), {}, 70),
        (lambda second: raised(advances=second // 50), {}, None),
        (lambda second: raised(condition=Condition.SAVING), {}, None),
        (lambda second: raised(condition=Condition.DEBUGGED), {}, None),
        (lambda second: Vitals(cleanup=Cleanup(None, waits=True)), {}, None),
    ],
    ids=[
        "waits",
        "patient user",
        "handles",
        "adopted",
        "silent node",
        "uploads",
        "unsaved",
        "debugged",
        "no error",
    ],
)
def test_an_exit_is_blocked_only_while_all_wait_after_an_error(vitals_at, limits, seconds):
    assert exit_ended_after_s(vitals_at, **limits) == seconds
