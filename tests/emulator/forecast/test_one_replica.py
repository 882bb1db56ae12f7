"""A job of one replica is judged by its training time, and is told whether more replicas would pay."""

from datetime import date

import pytest

from emulator.forecast.first_screen import decision
from emulator.forecast.job_file import read_job
from emulator.forecast.more_replicas import more_replicas

from .made_up import PAPER, ROOT, judged


def job(*settings):
    return read_job(ROOT / "examples/jobs/one-replica.yaml", settings=settings)


def test_restarts_and_rollbacks_count_only_as_lost_time():
    found = judged(job())
    assert found.go and found.lost["rollbacks"] > 0
    shown = dict(decision(found, date.today()))
    assert "stall" not in shown["Threshold"] and shown["More replicas"] == found.more_replicas


@pytest.mark.parametrize(
    ("setting", "check"),
    [("accept.lost_steps=0", "lost steps"), ("accept.longest_stall=180s", "longest stall")],
)
def test_a_limit_that_is_typed_still_applies(setting, check):
    assert [one.name for one in judged(job(setting)).acceptance if not one.ok] == [check]


@pytest.mark.parametrize(
    ("settings", "begins"),
    [
        ((), "they hardly pay: 2 replicas of 32 GPUs"),
        (("cluster.gpus=8192",), "they pay: 8 replicas of 1,024 GPUs"),
        (("failures.mtbf=4h",), "they pay"),
        (("failures.mtbf=4h", "model.parameters=120B"), "none of 2 to 8 fit"),
        (("cluster.gpus=8",), "none of 2 to 8 fit"),
    ],
)
def test_more_replicas_pay_with_size_or_failures_if_they_fit(settings, begins):
    assert more_replicas(job(*settings)).startswith(begins) and not more_replicas(PAPER)


def test_only_the_last_microbatch_hides_the_all_reduce():
    slow = ("failures.mtbf=4h", "cluster.nic_gbps=3")  # two replicas exchange 1 GB a GPU, in 2.7 s of 10
    assert more_replicas(job(*slow, "runtime.microbatches=1")).startswith("they pay")
    assert more_replicas(job(*slow, "runtime.microbatches=8")).startswith("they hardly pay")
