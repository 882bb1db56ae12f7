"""A Trainer without a launcher releases its model, threads and signals, however its loop is left."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
EARLY = ["break", "error", "ctrl-c", "hook", "interrupted-update", "warm-up", "refused", "unsaved"]


def remains_after(ways, folder, *runner):
    command = [sys.executable, *runner, Path(__file__).with_name("trials.py"), *ways]
    run = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
    assert "Traceback" not in run.stderr, run.stderr
    return [json.loads(line) for line in run.stdout.splitlines()]


def test_twenty_trials_leave_what_one_leaves_and_the_next_is_saved_at_sigterm(tmp_path):
    ways = [way for early in (*EARLY, "not-last", "break") for way in ("end", early)]
    *remains, held = remains_after([*ways, "held", "sigterm"], tmp_path)
    assert (remains[0]["models"], remains[0]["threads"], remains[0]["handles SIGTERM"]) == (0, 1, False)
    # An exception might still have to be saved, so this one stays until the next Trainer is made.
    assert [way for way, left in zip(ways, remains, strict=True) if left != remains[0]] == ["not-last"]
    assert held["models"] == 1, "the script may ask that iterator for more steps"
    saved = [int(seal.parent.name.split("-")[1]) for seal in tmp_path.rglob("step-*/recorded.json")]
    assert (saved.count(2), saved.count(3)) == (6, 1) and max(saved) >= 7, "SIGTERM saves the held job too"


@pytest.mark.parametrize("ways", [["probe-in-hook"], ["restored-handler", "chained-handler", "sigterm"]])
def test_sigterm_saves_despite_a_job_in_a_hook_or_an_earlier_trials_handler(ways, tmp_path):
    assert len(remains_after(ways, tmp_path)) == len(ways) - 1
    assert len(list(tmp_path.rglob("step-*/recorded.json"))) == len(ways) + ("probe-in-hook" in ways)


def test_several_ranks_release_a_left_loop_when_they_make_the_next_trainer(tmp_path):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    first, *left, last = remains_after(["end", "break", "error", "unsaved", "end"], tmp_path, *torchrun)
    assert [one["models"] for one in left] == [1, 1, 1]
    assert last == first and last["models"] == 0
