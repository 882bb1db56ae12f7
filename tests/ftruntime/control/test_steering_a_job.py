"""``fthsdp tell`` on a launched job, and on the folder of one that is not running."""

import json
import re
import subprocess
import sys

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from emulator.virtual.workers.ports import free_port
from fthsdp.commands.check import check as check_run
from fthsdp.commands.tell import tell
from ftruntime.checkpoints.catalogue import WITHDRAWN, folder_of, write_shard
from ftruntime.protocol import steering
from ftruntime.protocol.ledger import SampleRange
from ftruntime.stores.durable import register_in
from ftruntime.stores.query import Connect
from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.observe.test_run_status import leave_behind, training
from tests.ftruntime.stores.served import TOKEN


def told(folder, *words):
    return CliRunner().invoke(tell, [str(folder), *map(str, words)])


@pytest.fixture
def idle(tmp_path):
    """The folder of a dead job at step 35. It has trained steps 33 to 36 once before, and given them up."""
    leave_behind(tmp_path)
    Connect(f"127.0.0.1:{free_port()}", "job", TOKEN).write(tmp_path)
    checkpoints = folder_of(tmp_path / "checkpoints", head_of(tmp_path).chain[0].lineage)
    for step in (20, 30):
        write_shard(checkpoints / f"step-{step}-l" / "rank-00000.shard", memoryview(b"state"))
    steps = [("old", n, 1) for n in range(33, 37)] + [("l", n, 0) for n in range(31, 36)]
    lines = [
        {
            "time": at,
            "step": n,
            "base": f"{branch}{n - 1}",
            "lineage": f"{branch}{n}",
            "ranges": [[stream, n, 1]],
        }
        for at, (branch, n, stream) in enumerate(steps)
    ]
    (tmp_path / "journals").mkdir()
    (tmp_path / "journals" / "samples-0.jsonl").write_text(
        "\n".join(map(json.dumps, lines)) + '\n{"time": 9, "st'
    )
    return tmp_path, checkpoints


def head_of(folder):
    return register_in(folder / "store").head


def test_a_job_that_is_not_running_takes_skip_and_go_back(idle):
    folder, checkpoints = idle
    assert f"fthsdp tell {folder} go-back 30" in told(folder, "skip", 33, 34).output
    assert "from step 35 to step 20" in told(folder, "go-back", 20).output
    head = head_of(folder)
    assert (head.end.step, head.steering.skips) == (20, (SampleRange(0, 33, 2),))
    assert [path.parent.name for path in checkpoints.glob(f"*/{WITHDRAWN}")] == ["step-30-l"]


def test_a_shell_reads_the_printed_command_whatever_the_folder_is_called(idle, tmp_path_factory):
    folder = tmp_path_factory.mktemp("odd") / "Ann's $HOME run"
    folder.symlink_to(idle[0])
    printed = told(folder, "skip", 33, 34).output.partition("to undo that: ")[2]
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {printed}"], text=True).splitlines()
    assert words == ["fthsdp", "tell", str(folder), "go-back", "30"]


def test_steps_that_the_job_has_given_up_can_still_be_skipped(idle):
    assert told(idle[0], "skip", 35, 36).exit_code == 0
    assert head_of(idle[0]).steering.skips == (SampleRange(1, 35, 2),)


def test_a_damaged_checkpoint_is_not_gone_back_to_but_can_be_forgotten(idle):
    folder, checkpoints = idle
    (checkpoints / "step-30-l" / "rank-00000.shard").write_bytes(b"")
    answer = told(folder, "go-back", 30)
    assert answer.exit_code == 1 and "rank-00000.shard is damaged" in answer.output
    assert told(folder, "forget", 30).exit_code == 0
    assert (head_of(folder).end.step, [c.step for c in head_of(folder).checkpoints]) == (35, [20])


@pytest.mark.parametrize(
    ("words", "status", "line"),
    [
        (["skip", 29, 33], 2, "no record of the samples of step 30"),
        (["skip", 34, 99], 2, "step 99 was never trained"),
        (["skip", 34, 33], 2, "no steps from 34 to 33"),
        (["go-back"], 2, "write go-back STEP"),
        (["go-back", 25], 2, "go back to 20, 30, or 0"),
        (["stop", "--replica", 1], 2, "stop takes no --replica"),
        (["revive"], 2, "revive needs a replica"),
        (["save"], 1, "the job is not running"),
    ],
)
def test_an_order_that_cannot_work_changes_nothing(idle, words, status, line):
    before = head_of(idle[0])
    answer = told(idle[0], *words)
    assert (answer.exit_code, head_of(idle[0])) == (status, before) and line in answer.output


LAUNCH_AND_LOOK = """
import subprocess, sys
from pathlib import Path
from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.stores.durable import register_in

folder = Path(sys.argv[1])

def start_rank(command, environment, stderr):
    print(register_in(folder / "store").head.finished)
    return subprocess.Popen(["true"], start_new_session=True)

LaunchedJob(Options(("-m", "json"), 2, folder=folder), start_rank).run()
"""


@pytest.mark.slow
def test_no_rank_of_a_stopped_job_starts_before_the_stop_is_taken_back(tmp_path):
    stopped = replace(steering.stop(training()), until=35)
    assert stopped.finished
    leave_behind(tmp_path, stopped)
    command = [sys.executable, "-c", LAUNCH_AND_LOOK, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["False", "False"], done.stderr
    assert done.stderr.count("after step 35, and now continues") == 1


@pytest.mark.slow
def test_an_operator_revives_saves_undoes_a_spike_stops_and_continues(tmp_path):
    port = free_port()
    job = Launched(tmp_path, f"127.0.0.1:{port}")
    words = ["launch", "--replicas=2", "--folder", tmp_path, "--store-port", port, "--tries", 1, "--history"]
    words += ["--", "-m", "tests.ftruntime.checkpoints.training"]

    def order(*words):
        answer = told(tmp_path, *words)
        assert answer.exit_code == 0, answer.output
        return answer.output

    def trained(text, steps):
        found = re.findall(r"samples (\d+) (\[.*\])\n", text)
        return {n for step, numbers in found if int(step) + 1 in steps for n in json.loads(numbers)}

    (tmp_path / "journals").mkdir()
    (broken := tmp_path / "journals" / "broken-1").touch()
    try:
        launcher = job.fthsdp(*words)
        job.until(lambda: job.step > 16 and job.status()["replicas"][1].get("given_up"))
        broken.unlink()
        order("revive", "--replica", 1)
        job.all_train()
        assert "-milestone" in order("save", "--keep")
        before = job.output
        order("skip", 13, 15)
        order("go-back", 10)
        job.until(lambda: job.rollbacks and job.step > 40)
        last = int(order("stop").split()[-1])
        assert job.exit_status(launcher) == 0, job.output
        assert head_of(tmp_path).checkpoints[-1].step == last
        after = job.output[job.output.index("rolls back") :]
        everything = range(1000)
        assert len(trained(before, range(13, 16))) == 24  # of both replicas, also while one is given up
        assert trained(before, range(11, 17)) - trained(after, everything) == trained(before, range(13, 16))
        verdict = CliRunner().invoke(check_run, [str(tmp_path)])
        assert verdict.exit_code == 0, verdict.output
        job.fthsdp(*words)
        job.until(lambda: job.step > last)
    finally:
        job.close()
