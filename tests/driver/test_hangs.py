"""A launched job whose ranks hang: one line names the culprit, and only its host is charged."""

import pytest

from benchmarks.cluster import hangs

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


def test_the_host_of_a_hung_stage_and_that_of_a_frozen_leader_are_charged(tmp_path):
    stage, leader = hangs.run("fsdp+pp", ["backward:1", "sigstop:0"], tmp_path)
    assert (stage.verdict, leader.verdict) == ("right", "right")
    assert "waits for rank 1: " in stage.cause and " in stuck (hanging_job.py:" in stage.cause
    assert "waits for rank 0: it has been silent" in leader.cause
    lines = (tmp_path / "output.txt").read_text().splitlines()
    named = {line.partition(":")[0] for line in lines if line.startswith("replica 0 waits for rank")}
    assert named == {"replica 0 waits for rank 1", "replica 0 waits for rank 0"}
