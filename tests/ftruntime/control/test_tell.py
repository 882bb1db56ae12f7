"""Tests ``fthsdp tell``, the operator's commands to the leaders of real processes."""

import os
import shutil
import signal

import msgspec
import pytest
from click.testing import CliRunner

from fthsdp.commands.tell import tell
from tests.ftruntime.driver.cluster import CONFIG
from tests.ftruntime.driver.conftest import cluster as cluster
from tests.ftruntime.stores.served import TOKEN


@pytest.fixture
def config():
    return msgspec.structs.replace(CONFIG, ranks_per_replica=1)


def reported(cluster, *words):
    return CliRunner().invoke(tell, [str(cluster.where), *words], env={"FTHSDP_TOKEN": TOKEN})


@pytest.mark.slow
def test_a_replica_told_to_leave_fails_no_round_and_comes_back(cluster):
    cluster.everyone(3)
    assert reported(cluster, "rebuild").exit_code == 1, "no store has lost anything"
    answer = reported(cluster, "leave", "--replica", "1")
    assert (answer.exit_code, answer.stdout) == (0, "replica 1: the command is accepted\n"), answer.output
    cluster.until(lambda: cluster.launcher.life(1) == 1)
    cluster.everyone(3)
    result, log = cluster.verdict()
    assert result.ok, "\n".join(result.failures)
    heads = [e for e in log if e[0] == "head"]
    plans = {e[4]: e[8]["contributors"] for e in heads if e[8] is not None}
    closed = [e[7]["round"] for e in heads if e[7] is not None and e[7]["outcome"] == "closed"]
    assert not [round for round in closed if [1, 1] in plans[round]], "it leaves between two rounds"


@pytest.mark.slow
@pytest.mark.real_time
def test_rebuild_refills_an_empty_store_without_a_silent_replica(cluster, tmp_path):
    """All must say what they know; one that hangs never does, and only an operator can give it up."""
    cluster.everyone(3)
    before = cluster.head
    os.kill(cluster.launcher.pid(2, 0), signal.SIGSTOP)
    cluster.store.kill()
    shutil.rmtree(tmp_path / "store")
    cluster.store.start()
    refused = []

    def accepted():
        """As soon as somebody has noticed the loss."""
        answer = reported(cluster, "rebuild", "--replica", "0")
        refused.append(answer.output)
        return answer.exit_code == 0

    cluster.until(accepted)
    cluster.until(lambda: cluster.head.epoch > before.epoch and cluster.head.end.step > before.end.step)
    assert cluster.rebuilt_with(before, before.chain[-2].lineage), refused  # the two may lack the last
    os.kill(cluster.launcher.pid(2, 0), signal.SIGCONT)
    cluster.everyone(2)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["leave"], "leave needs a replica: name one with --replica"),
        (["hurry"], "'hurry' is not one of 'leave', 'rebuild'"),
        (["leave", "--replica", "-1"], "-1 is not in the range x>=0"),
    ],
)
def test_invalid_tell_commands_are_refused_in_one_line(words, line):
    answer = CliRunner().invoke(tell, ["127.0.0.1:9", *words], env={"FTHSDP_TOKEN": TOKEN})
    assert answer.exit_code == 2 and line in answer.output
