"""Failures that the job does not get past end it, others never do, and all lost time is accounted for."""

import pytest
from msgspec.structs import replace

from ftruntime.health.failure_record import (
    DATA_DIFFERS,
    REFUSALS,
    VARIABLE,
    FailureRecord,
    take_failure,
    write_failure,
)
from ftruntime.launch.lost_time import LostTime
from ftruntime.launch.rules.job_progress import JobProgress
from ftruntime.protocol.head import Commit, Rollback
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.steering import go_back
from tests.ftruntime.protocol.builders import head_of, job, life, lives, train_plan

CONFIG = job(replicas=5)
FIRST = head_of(CONFIG, train_plan(CONFIG, 1))


def record(step, sample):
    return FailureRecord(step, "OSError", "OSError: no such folder", (1, sample))


def at(step, replicas=range(5), lagging=None, reader=0):
    """Return the head after ``step``. Replica ``reader`` trains stream 0, which may stand at ``lagging``."""
    ledger = (step if lagging is None else lagging, *[step] * 4)
    ranges = tuple((SampleRange(s, ledger[s], 1),) for r in replicas for s in [0 if r == reader else r])
    base = replace(FIRST.plan.base, step=step, ledger=ledger)
    plan = replace(FIRST.plan, base=base, contributors=lives(*replicas), ranges=ranges)
    return replace(FIRST, plan=plan, chain=(FIRST.chain[0], Commit(step, str(step), step, plan.contributors)))


def fail(progress, head, *replicas, record=None):
    progress.see(head, 0.0)
    return [bool(progress.failed(life(replica), "SIGSEGV", record, 0.0, 5)) for replica in replicas]


def test_failures_between_new_highest_steps_never_add_up():
    progress = JobProgress(2, 600)
    assert not any(any(fail(progress, at(step), 0, 1, 2, 3, 4)) for step in range(1, 100))
    assert not progress.crash_loop(0.0)


@pytest.mark.parametrize("tries", [0, 3])
def test_rollbacks_that_bring_no_new_highest_step_end_the_job_wherever_it_fails(tries):
    progress = JobProgress(tries, 600)
    for step in (19, 14, 17):
        assert not progress.fatal
        fail(progress, at(step), 0, 1, 2, 3, 4)
        progress.see(at(10), 0.0)
    assert bool(progress.fatal) == bool(tries) and progress.highest == 19
    assert progress.crash_loop(0.0) and all(failure.is_common for failure in progress.open)


def test_replicas_that_die_a_step_apart_all_count_towards_the_rollback():
    progress = JobProgress(3, 600)
    for replica in range(5):
        fail(progress, at(20 + replica, range(replica, 5)), replica)
    progress.see(at(10), 0.0)
    assert sorted((one.replica, one.step) for one in progress.open) == [(r, 24) for r in range(5)]


def test_single_failures_while_lost_steps_are_trained_again_end_nothing():
    progress = JobProgress(3, 600)
    fail(progress, at(90), 0, 1, 2, 3, 4)
    progress.see(at(10), 0.0)
    assert not any(any(fail(progress, at(step), step % 5)) for step in range(11, 90))


def test_an_operators_rollback_resets_the_highest_step():
    progress = JobProgress(2, 600)
    fail(progress, at(90), 0)
    progress.see(go_back(at(90), 0), 0.0)
    assert (progress.highest, progress.open) == (0, [])


def test_two_bad_replicas_within_one_long_step_do_not_end_the_job():
    progress = JobProgress(3, 600)
    assert fail(progress, at(7), 1, 2, 1, 2, 1, 2) == [False] * 4 + [True] * 2
    assert not progress.fatal and not any(failure.is_common for failure in progress.open)


def test_samples_that_end_a_second_replica_end_the_job_although_it_commits():
    progress = JobProgress(2, 600)
    assert [fail(progress, at(step, lagging=3), 0) for step in (3, 9)] == [[False], [True]]
    assert not progress.fatal
    for step in (50, 60):
        fail(progress, at(step, range(1, 5), lagging=3, reader=1), 1)
    assert progress.fatal and progress.samples == (SampleRange(0, 3, 1),)


@pytest.mark.parametrize("kind", [*sorted(REFUSALS), "for good"])
@pytest.mark.parametrize("kills", [1, 2])
def test_a_refusal_blames_no_samples_whatever_failed_before_it(kind, kills):
    progress = JobProgress(2, 600)
    fail(progress, at(3), *[0] * kills)
    assert bool(progress.samples) == (kills == 2)
    refusal = None if kind == "for good" else FailureRecord(0, kind, "it is refused")
    assert progress.failed(life(0), "it is refused", refusal, 0.0, 5, for_good=refusal is None)
    assert not progress.samples and not progress.open[-1].samples


def test_samples_that_another_replica_has_trained_are_no_longer_blamed():
    progress = JobProgress(2, 600)
    assert fail(progress, at(3), 0, 0) == [False, True] and progress.samples
    progress.see(at(4), 0.0)
    assert not progress.samples


def test_a_replica_that_never_gets_to_train_is_given_up_while_the_others_commit():
    progress = JobProgress(2, 600)
    assert [fail(progress, at(step, range(4)), 4, record=record(0, 0)) for step in (3, 9)] == [
        [False],
        [True],
    ]
    assert not progress.fatal


def test_failed_starts_count_only_after_a_long_time_without_a_commit():
    progress = JobProgress(2, 600)
    progress.see(at(3), 0.0)
    for now in (0, 1, 2, 500, 700):
        assert not progress.cannot_start(0)
        assert not progress.failed(MemberId(0, 0), "EIO", None, now, 5)
    assert progress.cannot_start(0)
    progress.see(at(4), 701.0)
    assert not progress.cannot_start(0)


def test_a_finished_job_gives_up_a_replica_only_for_failed_starts_in_a_row():
    progress = JobProgress(2, 600)
    progress.see(at(3), 0.0)
    starting = MemberId(0, 0)
    assert not any(progress.failed(starting, "EIO", None, 0.0, 5) for _ in range(3)), "it may be an outage"
    progress.see(replace(at(4), until=4), 1.0)
    assert progress.misses_the_end(0) and not progress.misses_the_end(1)
    progress.ended(MemberId(0, 1), None)
    assert [bool(progress.failed(starting, "EIO", None, 0.0, 5)) for _ in range(2)] == [False, True]
    progress.forget(0)
    assert not progress.misses_the_end(0)


def test_different_data_ends_the_job():
    progress = JobProgress(0, 600)
    progress.ended(MemberId(0, 0), record(0, 0))
    assert not progress.has_different_data and not progress.fatal
    progress.ended(MemberId(1, 0), FailureRecord(0, DATA_DIFFERS, "its first sample differs"))
    assert progress.has_different_data and progress.fatal


def test_lost_time_covers_the_start_rollbacks_stalls_and_earlier_launches(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(1, 101):
        account.see(at(step - 1), at(step), 4.0 + step)
    account.see(at(100), replace(at(50), rollback=Rollback(9, 100, 50, "", "")), 110.0)
    account.see(at(50), at(51, range(4)), 115.0)
    account.store(136.0)
    totals = LostTime(tmp_path, 0.0).totals(0.0)
    assert totals.lost.pop("between launches") > 0
    expected = {"start": 4, "rollback": 50, "other": 10, "missing replicas": 0.2, "no progress": 20}
    assert {cause: seconds for cause, seconds in totals.lost.items() if seconds} == pytest.approx(expected)
    assert totals.useful_s == pytest.approx(50.8)


def test_the_wait_for_a_hung_replica_is_detection_and_the_time_after_the_last_step_is_not_lost(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(1, 11):
        account.see(at(step - 1), at(step), step)
    without = replace(at(10, range(4)), round=FIRST.round + 1)
    account.see(at(10), without, 20.0)
    account.see(without, replace(at(11, range(4)), until=11), 21.0)
    lost = {cause: seconds for cause, seconds in account.totals(99.0).lost.items() if seconds}
    assert lost == pytest.approx({"detect": 9, "reconfigure": 1, "missing replicas": 0.2})


def test_a_stall_in_the_first_steps_is_not_taken_for_training(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step, now in enumerate([1, 101, 102, 103]):
        account.see(at(step), at(step + 1), now)
    assert account.totals(103).useful_s == pytest.approx(4)


def test_a_launcher_that_adopts_a_job_late_in_a_step_counts_the_next_in_full(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step, now in enumerate([1, 21, 41, 61]):
        account.see(at(step), at(step + 1), now)
    assert account.totals(61).useful_s == pytest.approx(61)


def test_the_next_launch_counts_the_last_save_and_a_go_back_in_between(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(1, 11):
        account.see(at(step - 1), replace(at(step), until=10), step)
    account.store(210.0)
    later = LostTime(tmp_path, 0.0)
    later.see(at(4), at(5), 1.0)
    totals = later.totals(1.0)
    assert (totals.useful_s, totals.lost["rollback"]) == pytest.approx((5, 6))
    assert totals.lost["between launches"] >= 200


def test_the_time_in_which_ranks_reconnect_to_the_store_is_no_training(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(3):  # each trains for 1 s, and commits 2 s after an outage of 4 s
        account.lacked_store(7 * step + 1, 7 * step + 5)
        account.see(at(step), at(step + 1), 7 * step + 7)
    assert account.totals(21.0).useful_s == pytest.approx(3)


def test_the_next_phase_of_a_script_is_no_rollback(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(1, 11):
        account.see(at(step - 1), at(step), step)
    first, second = (replace(at(step), job="the next phase") for step in (0, 1))
    account.see(at(10), first, 15.0)
    account.see(first, second, 16.0)
    totals = account.totals(16.0)
    assert totals.useful_s == pytest.approx(11) and "rollback" not in totals.lost


def test_a_job_that_is_sent_back_and_then_begins_anew_has_lost_its_steps(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(1, 11):
        account.see(at(step - 1), at(step), step)
    account.store(10.0)
    later = LostTime(tmp_path, 0.0)
    later.see(at(0), replace(at(0), job="with other settings"), 1.0)
    totals = later.totals(1.0)
    assert (totals.useful_s, totals.lost["rollback"]) == pytest.approx((0, 10))


def test_a_killed_launcher_leaves_an_account_of_all_but_its_last_seconds(tmp_path):
    account = LostTime(tmp_path, 0.0)
    for step in range(1, 23):
        account.see(at(step - 1), at(step), step)
    assert LostTime(tmp_path, 0.0).totals(0.0).useful_s == pytest.approx(20)


def test_a_rank_that_is_killed_while_it_writes_a_record_leaves_the_one_before(tmp_path, monkeypatch):
    path = tmp_path / "failure.json"
    monkeypatch.setenv(VARIABLE, str(path))
    write_failure(record(3, 7))

    def killed_after_opening(file, content):
        file.open("wb").close()
        raise SystemExit

    monkeypatch.setattr(type(path), "write_bytes", killed_after_opening)
    with pytest.raises(SystemExit):
        write_failure(record(4, 7))
    assert take_failure(path) == record(3, 7)


def test_a_record_is_read_once_and_a_damaged_one_counts_as_none(tmp_path, monkeypatch):
    path = tmp_path / "failure.json"
    monkeypatch.setenv(VARIABLE, str(path))
    write_failure(record(3, 7))
    assert take_failure(path) == record(3, 7)
    assert take_failure(path) is None
    for content in (b'{"step": 3', b"[]", b'{"step": 3, "kind": "", "message": "", "format": 2}', b"\xff"):
        path.write_bytes(content)
        assert take_failure(path) is None


@pytest.mark.parametrize(
    ("replicas", "apart_s", "is_given_up", "is_fatal"),
    [((0, 0, 0), 10, True, False), ((0, 1, 0, 0), 10, True, True), ((0, 1, 0, 0), 700, False, False)],
)
def test_errors_of_a_hook_add_up_although_each_start_gets_further(replicas, apart_s, is_given_up, is_fatal):
    progress, error = JobProgress(3, 600), FailureRecord(1, "OSError", "no tracker", is_hook=True)
    for count, replica in enumerate(replicas, 1):
        progress.see(at(10 * count), 0.0)
        why = progress.failed(life(replica), "exit 1", error, count * apart_s, 5)
    assert ("no tracker" in why, bool(progress.fatal)) == (is_given_up, is_fatal)
