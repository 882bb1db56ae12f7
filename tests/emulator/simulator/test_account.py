"""What the judge allows after a fault, and for how long."""

import pytest

from emulator.simulator import costs
from emulator.simulator.account import Account, Charge
from emulator.simulator.timekeeper import Goodput, Timekeeper

from .jobs import job


class Timeline:
    """A job with steps of 1 s, which is whole at first."""

    def __init__(self, replicas):
        self.all, self.now, self.labels = range(replicas), 0.0, []
        self.account = Account(job())
        self._keeper = Timekeeper(job(), self.account, lambda label, detail: self.labels.append(label))
        self.account.submitted(0.0, costs.LAUNCH, replicas, 0.0, adopts=False)
        self.train()

    def fault(self, cost):
        self.account.add(Charge(cost, self.now + 0.5, self.now + 0.5, {0}))

    def train(self, steps=1, without=(), late_s=0.0):
        for _ in range(steps):
            self.now += 1 + late_s
            self._keeper.committed(self.now, 0, {*self.all} - {*without}, self.all)


@pytest.mark.parametrize(
    ("slow_s", "ends", "stalls_s", "labels"),
    [
        pytest.param(60, [(0, 0, False)], [8], [], id="one shard"),
        pytest.param(60, [(0, 0, False), (0, 1, False)], [16], [], id="two shards"),
        pytest.param(60, [(0, 0, False), (1, 0, False)], [9], ["stall"], id="too many calls"),
        pytest.param(60, [], [1], ["stall"], id="no shard ends"),
        pytest.param(60, [(2, 0, False)], [1], ["stall"], id="at a replica that does not train"),
        pytest.param(60, [(0, 0, False)], [0, 1], ["stall"], id="in the next step"),
        pytest.param(60, [(0, 0, True)], [0, 8], [], id="after a short batch"),
        pytest.param(60, [(0, 0, True)], [0, 0, 1], ["stall"], id="two steps after it"),
        pytest.param(2, [(0, 0, False)], [3], ["stall"], id="longer than the fault"),
        pytest.param(0, [(0, 0, False)], [1], ["stall"], id="healthy storage"),
    ],
)
def test_slow_storage_may_stall_only_a_step_in_which_a_shard_ends(slow_s, ends, stalls_s, labels):
    line = Timeline(2)
    line.account.add(Charge(costs.STORAGE_OUTAGE, line.now, line.now + slow_s, lasts_s=slow_s))
    for replica, shard, has_short_batch in ends:
        line.account.shard_ended(replica, shard, has_short_batch)
    for stall_s in stalls_s:
        line.train(late_s=stall_s)
    assert line.labels == labels


@pytest.mark.parametrize(
    ("cost", "stalls_s", "labels"),
    [
        (costs.KILL, [0.9], []),
        (costs.KILL, [2], ["stall"]),
        (costs.HANG, [20], []),
        (costs.HANG, [15, 15], ["stall"]),
    ],
)
def test_the_stalls_of_survivors_add_up(cost, stalls_s, labels):
    timeline = Timeline(2)
    timeline.fault(cost)
    for stall_s in stalls_s:
        timeline.train(without=[0], late_s=stall_s)
    assert timeline.labels == labels


@pytest.mark.parametrize(("idle_s", "labels"), [(90, []), (100, ["downtime"])])
def test_the_only_replica_may_hang_for_90_s(idle_s, labels):
    timeline = Timeline(1)
    timeline.fault(costs.HANG)
    timeline.train(late_s=idle_s)
    assert timeline.labels == labels


def test_a_killed_replica_must_train_again():
    timeline = Timeline(2)
    timeline.fault(costs.KILL)
    timeline.train(8, without=[0])
    assert not timeline.labels
    timeline.train(without=[0])
    assert timeline.labels == ["convergence"]


def test_a_fault_excuses_nothing_once_the_job_is_whole_again():
    timeline = Timeline(2)
    account = timeline.account
    timeline.fault(costs.FREEZE)
    account.is_state_lost = True
    account.allow_restart([0], timeline.now)
    timeline.train()  # this step may have had its gradient before the fault
    assert account.may_lose_steps() and account.may_fail(0, 0.0)
    timeline.train()
    assert not account.may_lose_steps() and not account.may_fail(0, 0.0)
    timeline.train(without=[0], late_s=1)
    assert timeline.labels == ["stall", "convergence"]


def test_goodput_leaves_out_missing_replicas_and_undone_steps():
    goodput = Goodput(job(), 0.0)
    for step in range(1, 1001):
        goodput.committed(step, step, share=0.5, is_first=False, is_slowed=False)
    goodput.rolled_back(400)
    assert goodput.bounds() == pytest.approx((0.15, 0.25), abs=0.002)
