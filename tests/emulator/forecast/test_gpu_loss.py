"""Shrinking replicas in a job file: the model on paper and against an emulated run, and the verdict."""

import msgspec
import pytest

from emulator.forecast import gpu_loss
from emulator.forecast.answer import answer
from emulator.forecast.capacity import capacity
from emulator.forecast.emulated import settings_of
from emulator.forecast.gpu_loss import Model, Policy, estimate, failures_until
from emulator.forecast.history import DOWN
from emulator.forecast.job import changed
from emulator.forecast.job_file import check_job
from emulator.forecast.report import page
from emulator.forecast.seed import AWAY, SHRUNK, run_seed
from emulator.virtual.job.gpu_pool import GpuPool
from faultinject.vocabulary import Crash, GpuBroken, Pause
from ftruntime.protocol.errors import ConfigError

from .made_up import DAY, PAPER, run

AWAY_S = 660  # a restart, a step to join, one for admission, and one of zeros
SHRINKS = changed(changed(PAPER, "runtime.on_gpu_loss", "shrink"), "layout.spare_hosts", 0)


def broken(position, replica=3):
    return (GpuBroken(rank=(replica, position), at=1.0, duration=DAY),)


def lost_seconds(job, policy, spares, failures):
    share = Model(job, policy.settings(job, spares)).trained_share(failures, 1, 1 + 2 * DAY)
    return (1 - share) * 12 * 2 * DAY


@pytest.mark.parametrize(
    "failures, policy, spares, lost_s",
    [
        ([broken(5)], Policy(), 1, AWAY_S),
        ([broken(5)], Policy(), 0, DAY + AWAY_S),
        ([broken(5)], Policy(8), 1, AWAY_S),
        ([broken(5)], Policy(8), 0, 2 * AWAY_S + (DAY - AWAY_S) / 4),
        ([broken(5)], Policy(64), 0, 2 * AWAY_S + (DAY - AWAY_S) / 4),  # two whole microbatches of 8
        ([broken(5)], Policy(64, 0.3), 0, 2 * AWAY_S + (DAY - AWAY_S) / 8),
        ([broken(5)], Policy(64, 0.5), 0, AWAY_S),
        ([broken(5)], Policy(64, by="domain"), 0, AWAY_S + (2 * DAY - AWAY_S) / 128),  # growing does not pay
        ([(Crash(rank=(3, 5), at=1.0),)], Policy(64), 0, AWAY_S),
        ([broken(5, replica) for replica in range(6)], Policy(), 0, 6 * (DAY + AWAY_S)),
        ([broken(5, replica) for replica in range(7)], Policy(), 0, 12 * (DAY + AWAY_S)),  # min_replicas
    ],
)
def test_lost_seconds_match_the_expected_value_for_each_policy(failures, policy, spares, lost_s):
    assert lost_seconds(PAPER, policy, spares, failures) == pytest.approx(lost_s)


def test_reshard_seconds_replace_the_restart():
    job = changed(PAPER, "shrink.reshard_seconds", 60.0)
    assert lost_seconds(job, Policy(8), 0, [broken(5)]) == pytest.approx(240 + (DAY - 120) / 4)


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.0, 0.2, 1.0])
def test_a_domain_of_7_is_as_slow_as_its_padding_makes_it(share):
    from ftruntime.train.shrink.padding import Padding

    size = 8 * 7 * 128
    attention, features = (Padding(0, size, heads, False).padded_size(7) / size for heads in (8, 0))
    pool = GpuPool(Policy(8).settings(changed(PAPER, "shrink.attention_share", share), 0))
    pool.fail(0, [3], DAY, 0.0)
    assert pool.layout(0, 1.0).speed == pytest.approx(7 / 8 / (share * attention + (1 - share) * features))


@pytest.mark.slow
def test_shrinking_pays_only_when_spares_run_out(monkeypatch):
    monkeypatch.setattr(gpu_loss, "RATES", (0.5, 3.0))
    monkeypatch.setattr(gpu_loss, "MEASURED_FAILURES", 200)
    found = estimate(PAPER, stalled=0.0)
    restart, of_eight, unlimited = (found.curves[n].effective for n in (0, 1, -1))
    assert restart[0] == pytest.approx(1 - 0.85 * AWAY_S / 2160 / 12, abs=0.004)  # 85 % end a process
    assert of_eight[0] == restart[0] and restart[1] < of_eight[1] < unlimited[1]
    whole = msgspec.structs.replace(answer(PAPER, capacity(PAPER), [run()], run()), gpu_loss=found)
    html = page(whole, run().history, "")
    assert '<div id="gpu_loss">' in html and "nonuniform, 72 GPUs, +30% power" in html


@pytest.mark.slow
def test_an_emulated_run_agrees_with_the_model():
    job = changed(changed(changed(SHRINKS, "layout.replicas", 4), "shrink.domain_gpus", 72), "run.hours", 1.0)
    job = changed(job, "layout.min_replicas", 1)  # time below it would count as a stall
    ran = run_seed(job, 0)
    assert ran.failures == [] and ran.checked["shrinking"][0] > 100
    assert 0.02 < ran.lost[SHRUNK] < 0.04  # about 42 domains of 1,365 are out
    # Whether a pause of about a lease ends its replica depends on its moment in the step.
    downs = [span.begin for span in ran.history.spans if span.state == DOWN]
    failures = [
        faults
        for faults in failures_until(job, ran.seconds)
        if not isinstance(faults[0], Pause)
        or any(0 <= at - faults[0].at <= faults[0].duration for at in downs)
    ]
    model = Model(job, settings_of(job, 0)).trained_share(failures, 0, ran.seconds)
    not_stalled = ran.effective + ran.lost[SHRUNK] + ran.lost[AWAY]
    assert ran.effective == pytest.approx(model * not_stalled, abs=0.01)


def test_the_verdict_counts_the_throughput_that_shrunk_replicas_lose():
    runs = [run(n, 0.95 - share, lost={**run().lost, SHRUNK: share}) for n, share in enumerate((0.02, 0.04))]
    assert all(check.ok for check in capacity(SHRINKS))
    found = answer(SHRINKS, capacity(SHRINKS), runs, run())
    assert found.effective.mean + found.lost["commit"] == pytest.approx(0.92)
    assert found.lost[SHRUNK] == pytest.approx(0.03)
    assert not found.go and "enough spare hosts" in " ".join(lever.what for lever in found.levers)


@pytest.mark.parametrize(
    "key, value, said",
    [("layout.spare_hosts", None, "set layout.spare_hosts"), ("shrink.domain_gpus", 8192, "1 to 4,096")],
)
def test_jobs_that_cannot_shrink_are_refused(key, value, said):
    with pytest.raises(ConfigError, match=said):
        check_job(changed(SHRINKS, key, value))


def test_a_replica_smaller_than_a_domain_has_no_estimate():
    assert estimate(changed(PAPER, "layout.ranks_per_replica", 4), 0.0) is None
