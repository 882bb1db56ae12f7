"""The status page draws a job's past from its folder."""

import contextlib
import time

import pytest
from msgspec.structs import replace

from fthsdp.commands import status as command
from ftruntime.health.failure_causes import JobFailure
from ftruntime.launch.history import HistoryKeeper
from ftruntime.launch.replica_history import replica_history
from ftruntime.launch.run_status import RunStatus
from ftruntime.observe.serve import LivePage
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Commit
from ftruntime.protocol.ids import MemberId
from ftruntime.stores import durable
from ftruntime.stores.durable import DurableRegister
from tests.ftruntime.protocol.test_steering import training


class Job:
    """Writes the store's log of three replicas."""

    def __init__(self, folder):
        self.store = DurableRegister(folder / "store")
        self.lives = [1, 1, 1]
        self.head = replace(training(), chain=(Commit(0, "", 0, ()),), trail=None, checkpoints=())
        self.plan(0, [0, 1, 2])
        for replica in range(3):
            self.do(0, s.Renew(MemberId(replica, 1), 90.0))

    def do(self, now, request):
        self.store.execute(request, now)
        self.store.commit()

    def plan(self, now, replicas, **changes):
        members = tuple(MemberId(replica, self.lives[replica]) for replica in replicas)
        changes |= {
            "incarnations": tuple((life, "") for life in self.lives),
            "version": self.head.version + 1,
        }
        self.head = replace(self.head, plan=replace(self.head.plan, contributors=members), **changes)
        stored = self.store.register.head
        self.do(now, s.Cas(*(stored.order if stored else (0, 0)), self.head))

    def commit(self, now, then, until=0):
        step = self.head.end.step + 1
        self.plan(now, then, chain=(Commit(step, "", step, self.head.plan.contributors),), until=until)

    def restart(self, now, replica, training):
        self.lives[replica] += 1
        self.plan(now, training)
        self.do(now, s.Renew(MemberId(replica, self.lives[replica]), 90.0))


@pytest.fixture
def job(tmp_path):
    """Replica 1 fails after the commit at 10 s. The store hears of that at 18 s."""
    made = Job(tmp_path)
    made.commit(10, [0, 1, 2])
    made.plan(15, [0, 2])
    made.do(18, s.Expire(MemberId(1, 1)))
    made.restart(30, 1, [0, 2])
    made.commit(40, [0, 1, 2])
    with contextlib.closing(made.store):
        yield made


def past(folder, status):
    changes = replica_history(folder, status).changes
    return [(round(at - changes[0][0]), " ".join(states)) for at, states in changes]


FAILURE = [(0, "up up up"), (10, "up down up"), (30, "up waiting up"), (40, "up up up")]


@pytest.mark.parametrize("until", [3, 0], ids=["at its last step", "by leaving its loop"])
def test_a_job_that_has_ended_well_is_down_only_where_it_has_failed(job, until, tmp_path):
    job.commit(50, [0, 1, 2], until)
    for replica, life in enumerate(job.lives):
        job.do(51, s.Expire(MemberId(replica, life)))
    assert past(tmp_path, "ended") == [*FAILURE, (50, "finished finished finished")]


def test_a_killed_job_is_down_from_its_last_step_until_its_next_launch(job, tmp_path):
    job.commit(50, [0, 1, 2])
    assert past(tmp_path, "running") == FAILURE
    assert past(tmp_path, "dead") == [*FAILURE, (50, "down down down")]
    for replica in range(3):
        job.restart(500, replica, range(replica + 1))
    assert past(tmp_path, "running") == [*FAILURE, (50, "down down down"), (500, "up up up")]


def test_a_launch_on_another_clock_keeps_the_order(job, tmp_path):
    job.restart(3, 2, [0, 1])
    job.commit(5, [0, 1, 2])
    assert past(tmp_path, "running")[-2:] == [(40, "up up waiting"), (42, "up up up")]


def test_a_replica_is_not_down_between_its_registration_and_its_lease(job, tmp_path):
    job.commit(50, [], until=3)
    job.lives[0] += 1
    job.plan(60, [], until=9)
    job.do(62, s.Renew(MemberId(0, 2), 90.0))
    assert [states.split()[0] for _, states in past(tmp_path, "running")[-2:]] == ["finished", "waiting"]


def test_failures_before_a_compacted_log_are_marked(job, tmp_path, monkeypatch):
    (tmp_path / "lives").mkdir()
    keeper = HistoryKeeper(tmp_path / "lives", lambda failure: None)
    keeper.add(JobFailure(failed_at := time.time() - 3600, 1, "killed", "SIGKILL", "restarted"))
    keeper.store()
    assert replica_history(tmp_path, "running").failures == []
    with monkeypatch.context() as patch:
        patch.setattr(durable, "COMPACT", 0)
        job.commit(50, [0, 1, 2])
    job.commit(60, [0, 1, 2])
    history = replica_history(tmp_path, "running")
    assert history.failures == [(failed_at, 1)] and history.note and len(history.changes) == 1


def test_the_first_frame_of_a_finished_job_has_its_failure_and_one_line_as_heading(
    job, tmp_path, monkeypatch
):
    def first_frame(page, *arguments, **facts):
        publish(page, *arguments, **facts)
        frames.append(page.after(0)[1])
        raise KeyboardInterrupt

    job.commit(50, [], until=3)
    job.store.close()
    frames, publish = [], LivePage.publish
    monkeypatch.setattr(LivePage, "publish", first_frame)
    run = RunStatus(str(tmp_path), "job")
    with pytest.raises(KeyboardInterrupt):
        command._serve(run, "0", 1.0)
    (frame,) = frames
    assert (frame["title"], frame["states"]) == ("job: ended normally", ["finished"] * 3)
    assert [states[1] for _, states in frame["changes"]] == ["up", "down", "waiting", "up", "finished"]
    assert (
        frame["changes"][-1][0] <= frame["until"] + 1 and "replicas up" not in command._summary(run.read())[0]
    )
