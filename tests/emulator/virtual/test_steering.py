"""An operator's orders to an emulated job, judged by the checker."""

import random
from itertools import pairwise

import msgspec
import pytest

from emulator.virtual.emulation import Emulation
from faultinject.checker import check
from ftruntime.protocol import planner, steering, store
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.skips import Gaps

from .whole_job import settings_of

pytestmark = pytest.mark.slow


class Operated:
    """Runs a job, and gives each of ``orders`` (a step and a function of the head) from that step on."""

    def __init__(self, *orders, **changes):
        settings = settings_of(**{"steps": 24, "checkpoint_every": 4, "agreed_end": True, **changes})
        self.entries, self.ledgers, self._orders = [], {}, list(orders)
        self.emulation = Emulation(settings, settings.load_faults(), self._log)
        self._store, self._pause_s = self.emulation.hub.store, settings.step_seconds / 7
        self.emulation.kernel.at(0.0, self._look, None)
        self.emulation.run()
        self.head, self.result = self._store.head, check(self.entries)
        assert not self._orders, "every order was given"

    def _log(self, entry):
        self.entries.append(msgspec.msgpack.decode(msgspec.msgpack.encode(entry)))

    def _look(self, _, now):
        head = self._store.head
        if head is not None and self._orders and head.end.step >= self._orders[0][0]:
            try:
                changed = self._orders[0][1](head, self)
            except ConfigError:
                changed = None
            if changed is not None and self._store._execute(store.Cas(*head.order, changed), now).taken:
                self._store._publish()
                del self._orders[0]
        if self._orders:
            self.emulation.kernel.at(now + self._pause_s, self._look, None)

    def steps(self):
        """The ranges of each step of the surviving chain."""
        found, plan = {}, None
        for entry in (e for e in self.entries if e[0] == "head"):
            if entry[7] and entry[7]["outcome"] == "committed":
                found[entry[7]["step_after"]] = [SampleRange(*r) for owned in plan["ranges"] for r in owned]
            if entry[9]:
                found = {step: ranges for step, ranges in found.items() if step <= entry[9]["to_step"]}
            plan = entry[8]
        return found


def samples(ranges):
    return {(r.stream, index) for r in ranges for index in range(r.start, r.start + r.count)}


def skip_steps(first, last):
    def order(head, job):
        job.skipped = [r for step in range(first, last + 1) for r in job.steps()[step]]
        return steering.skip(head, job.skipped)

    return order


def go_back(step):
    return lambda head, job: steering.go_back(head, step)


@pytest.mark.parametrize("target", [0, 8])
@pytest.mark.parametrize("batch", ["elastic", "constant"])
def test_after_skip_and_go_back_every_other_sample_is_trained_once(batch, target):
    job = Operated((14, skip_steps(10, 12)), (14, go_back(target)), batch=batch, steps=30)
    assert job.result.ok, job.result.failures
    assert (job.head.end.step, job.head.rollback.to_step) == (30, target)
    trained = [r for ranges in job.steps().values() for r in ranges]
    passed = samples(SampleRange(s, 0, cursor) for s, cursor in enumerate(job.head.plan.base.ledger))
    assert samples(trained) == passed - samples(job.skipped) and samples(job.skipped) <= passed
    assert sum(r.count for r in trained) == len(samples(trained)) == 30 * 3 * 8


@pytest.mark.parametrize("seed", range(6))
def test_orders_keep_the_guarantees_while_replicas_fail(seed):
    """The skipped ranges are not aligned with any share, so plans must split ranges."""
    draw = random.Random(seed)
    odd = [SampleRange(stream, draw.randrange(20), draw.randrange(1, 12)) for stream in range(24)]
    job = Operated(
        (draw.randrange(1, 6), lambda head, job: steering.skip(head, odd)),
        (draw.randrange(6, 10), lambda head, job: steering.save(head, keep=True)),
        (draw.randrange(12, 18), lambda head, job: steering.go_back(head, head.checkpoints[0].step)),
        (draw.randrange(18, 22), lambda head, job: steering.stop(head)),
        batch=("elastic", "constant")[seed % 2],
        faults="table",
        mtbf_minutes=3,
        seed=seed,
        overrides={"compare_every": 1},  # the table includes silent corruption
    )
    assert job.result.ok, job.result.failures
    assert job.head.finished and job.head.end.step < 24


def test_the_checker_notices_a_planner_that_ignores_or_invents_a_skip(monkeypatch):
    for bent in (lambda skips: (), lambda skips: (*skips, SampleRange(23, 0, 1))):
        monkeypatch.setattr(planner, "Gaps", lambda ledger, skips, bent=bent: Gaps(ledger, bent(skips)))
        job = Operated((6, skip_steps(2, 3)), (6, go_back(0)), steps=12)
        assert any("exactly_once" in failure for failure in job.result.failures)


def test_a_requested_checkpoint_is_written_once_and_a_kept_one_is_never_rotated():
    job = Operated((5, lambda head, job: steering.save(head, keep=True)))
    assert job.result.ok, job.result.failures
    assert [(c.step, c.milestone) for c in job.head.checkpoints] == [
        (6, True),
        (16, False),
        (20, False),
        (24, False),
    ]
    steps = [e[3] for e in job.entries if e[0] == "checkpoint"]
    assert all(a < b for a, b in pairwise(steps))


def test_a_stop_ends_the_job_after_the_open_step_with_a_checkpoint():
    job = Operated((9, lambda head, job: steering.stop(head)))
    assert job.result.ok, job.result.failures
    assert (job.head.end.step, job.head.checkpoints[-1].step, job.head.goal) == (10, 10, 24)
    assert len([e for e in job.entries if e[0] == "over"]) == 3 * 2
