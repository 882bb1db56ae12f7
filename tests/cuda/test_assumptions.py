"""What fthsdp assumes of CUDA and NCCL. With two GPUs, ``pytest tests/cuda -k real_gpus`` settles it."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.processes import Processes

pytestmark = pytest.mark.slow


def results(variables, folder, *names):
    with Processes(folder, **variables, MASTER_ADDR="127.0.0.1") as job:
        status = job.exit_status(job.start(sys.executable, Path(__file__).with_name("two_gpus.py"), *names))
    assert status == 0 and "freed communicator" not in job.output, job.output
    return list(map(json.loads, re.findall(r"^result (.*)", job.output, re.M)))


@pytest.mark.real_time
def test_an_abort_frees_a_full_launch_queue_and_python_runs_meanwhile(gpus, tmp_path, record_property):
    both = results(gpus, tmp_path, "full_queue", "full_queue_that_blocks_all")
    record_property("launch queue", both[0])
    for found in both:
        assert 100 < found["length"] < 4000, "waiting_job.py and CudaQueue's flags must outnumber it"
        assert found["flags"] == [True, False, True]
    if gpus:
        assert [found["blocks_others"] for found in both] == [False, True]


def test_nccl_may_connect_slowly_and_its_first_all_reduce_can_be_abandoned(gpus, tmp_path):
    assert results(gpus, tmp_path, "slow_peer") == ["abandoned"]


def test_two_ranks_reduce_a_bucket_during_their_backward_pass(gpus, tmp_path):
    (early,) = results(gpus, tmp_path, "early_buckets")
    assert early > 0


def test_the_only_replica_waits_for_its_device_once_in_a_step(stand_in, tmp_path):
    assert results(stand_in, tmp_path, "blocking_waits") == [[1, 1, 1]]


def test_a_collective_of_the_stand_in_waits_for_the_kernels_of_its_peer(stand_in, tmp_path):
    (modelled_ms,) = results(stand_in, tmp_path, "timed_kernels")
    assert modelled_ms >= 500
