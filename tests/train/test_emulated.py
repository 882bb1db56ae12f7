"""The example, unchanged, with a model of 75 billion parameters that no machine here could hold."""

from __future__ import annotations

import re

import pytest

from conformance.checker import check
from conformance.journals.run_log import whole_log
from tests.processes import Processes

from .running import ROOT, TIMEOUTS, held

SIZE = ["--width", "32768", "--depth", "7", "--steps", "14", "--audit", "--timeouts", TIMEOUTS]


@pytest.mark.slow
def test_a_model_that_no_machine_here_can_hold_trains_through_a_kill(tmp_path):
    with Processes(tmp_path, FTHSDP_EMULATE="1") as job:
        options = ["--replicas", 2, "--ranks", 2, "--rest", 0.2, "--folder", tmp_path]
        job.fthsdp("launch", *options, "--", *held(1, 2), ROOT / "examples/train_lm.py", *SIZE)
        job.until_printed("replica 1 step 0 ")
        ranks = [job.rank(replica, position) for replica in range(2) for position in range(2)]
        assert max(rank.memory_info().rss for rank in ranks) < 700e6
        job.crash(1, 1)
        assert job.statuses() == [0], job.output
    said = job.output
    assert re.search(r"emulated: 75\.\d billion parameters; a GPU would hold \d{3}\.\d GB", said)
    assert "replica 1, restart 1: done" in said and "replica 0: done" in said
    result = check(whole_log(tmp_path))
    assert result.ok, result.failures
    assert result.steps_committed == 14 and result.invariants["gradient"].checked > 0
