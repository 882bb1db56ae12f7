"""A correct job that rounds to 16 bits somewhere passes the crash test, and one with a wrong sample fails."""

import shutil
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from conformance.crashtest.findings import Aspect
from conformance.crashtest.probe._precision import is_narrow, reduces_narrow, updates_narrow

SCRIPTS = Path(__file__).parent / "scripts"
CRASH = [{"kind": "crash", "rank": [1, 0], "step": 2, "point": "compute.launch"}]
NIGHTLY = [pytest.param(where, marks=pytest.mark.nightly) for where in ("inside", "reduce")]


def report_on(crashtest, arguments):
    ranks = 2 if arguments == "reduce" else 1
    command = f"fthsdp launch --replicas 3 --ranks {ranks} -- rounded.py {arguments}"
    report = crashtest(command, folder=SCRIPTS, check=False, faults=CRASH)
    print(report)
    for failure in report.failures:
        shutil.rmtree(failure.output.parents[1], ignore_errors=True)
    return report


@pytest.mark.slow
@pytest.mark.parametrize("where", ["wire", *NIGHTLY])
def test_a_correct_job_that_rounds_passes_and_its_gradients_are_compared(crashtest, where):
    report = report_on(crashtest, where)
    assert report.ok and report.exercised[Aspect.GRADIENTS] == report.recovered > 0


@pytest.mark.slow
@pytest.mark.parametrize(("bug", "aspect"), [("lost", Aspect.GRADIENTS), ("doubled", Aspect.SAMPLES)])
def test_one_wrong_sample_of_24_is_found_in_a_job_that_sends_bfloat16(crashtest, bug, aspect):
    (failure,) = report_on(crashtest, f"wire {bug}").failures
    assert failure.findings[0].aspect == aspect


@pytest.fixture
def group():
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


@pytest.mark.slow
def test_only_settings_that_round_gradients_widen_the_tolerance(group):
    def sharded(**dtypes):
        return fully_shard(nn.Linear(2, 2), mp_policy=MixedPrecisionPolicy(**dtypes))

    def replicated(hook):
        model = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
        model.register_comm_hook(None, hook)
        return model

    wrapped = default_hooks.fp16_compress_wrapper(default_hooks.allreduce_hook)
    rounding = [sharded(reduce_dtype=torch.bfloat16), replicated(default_hooks.fp16_compress_hook)]
    exact = [nn.Linear(2, 2), sharded(reduce_dtype=torch.float32), replicated(default_hooks.allreduce_hook)]
    assert all(map(reduces_narrow, [*rounding, replicated(wrapped)])) and not any(map(reduces_narrow, exact))


def test_muon_and_a_narrow_state_count_as_rounding_but_a_mask_does_not():
    weights = [nn.Parameter(torch.zeros(2, 2))]
    assert updates_narrow(torch.optim.Muon(weights)) and not updates_narrow(torch.optim.AdamW(weights))
    assert is_narrow(torch.zeros(2, dtype=torch.uint8)) and not is_narrow(torch.zeros(2, dtype=torch.bool))
