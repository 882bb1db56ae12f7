"""Runs scripts with different habits, kills each at step 25, and restarts it as the launcher would.

Each argument lists the habits of one script. All lives are forks of this process, which imports torch once.
"""

import json
import os
import shutil
import sys
import time
import traceback
from pathlib import Path

import safetensors.torch
import torch
import torch._dynamo
import torch.distributed.checkpoint as dcp

from ftruntime.health import step_count
from ftruntime.launch.ranks.launched_rank import prepare_rank
from ftruntime.launch.rules.failure import Cause, Ended, Failure
from ftruntime.launch.rules.plain_script import PlainScript


def script(habits, is_restart):
    torch.manual_seed(is_restart if "unseeded" in habits else 0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 1))
    optimizer = (torch.optim.SGD if "sgd" in habits else torch.optim.Adam)(model.parameters(), 0.01)

    def save(file="out/last"):
        weights = {
            name: w.bfloat16() if "bfloat16" in habits else w for name, w in model.state_dict().items()
        }
        if "safetensors" in habits:
            safetensors.torch.save_file(weights, file)
        elif "native" in habits:  # no hook sees it
            torch._C.PyTorchFileWriter(file).write_end_of_file()
        elif "dcp" in habits:
            dcp.save(weights, checkpoint_id=file)
        else:
            draft = file + ".tmp" * ("renames" in habits)
            torch.save((weights, {} if "weights-only" in habits else optimizer.state_dict()), draft)
            if draft != file:
                os.replace(draft, file)

    def load(file="out/last"):
        if "safetensors" in habits:
            model.load_state_dict(safetensors.torch.load_file(file))
        elif "dcp" in habits:
            dcp.load(model.state_dict(), checkpoint_id=file)
        else:
            weights, state = torch.load(file)
            model.load_state_dict(weights)
            optimizer.load_state_dict(state or optimizer.state_dict())

    if "clears" in habits:
        shutil.rmtree("out", ignore_errors=True)
    if "rm" in habits:
        os.system("rm -rf out")
    if "tidies" in habits:
        os.system("rm -rf out/scratch")
        for draft in Path("out").glob("unfinished*"):
            draft.unlink()
    os.makedirs("out", exist_ok=True)
    Path("out/log").write_text("begins\n")
    if "from-base" in habits:
        for weight in model.parameters():
            zeros = {name: torch.zeros_like(weight) for name in ("exp_avg", "exp_avg_sq")}
            optimizer.state[weight] = {"step": torch.tensor(50.0), **zeros}
    if is_restart and "peeks" in habits:
        torch.load("out/last")
    if is_restart and "loads" in habits:
        load()
    if "saves-first" in habits:
        save()
    for step in range(1, 26):
        model(torch.randn(4, 8)).square().mean().backward()
        try:
            optimizer.step()
        except BaseException:
            save()
            raise
        if step % 10 == 0 and "unsaved" not in habits:
            save()
    if "tidies" in habits:
        save("out/unfinished")
    Path("out/log").write_text("step 25\n")


def live(habits, earlier):
    os.environ.update({step_count.VARIABLE: step_count.new_slot(0), "RANK": "0", "WORLD_SIZE": "1"})
    os.environ[step_count.EARLIER] = json.dumps(earlier) if earlier else ""
    if not (pid := os.fork()):
        try:
            prepare_rank()
            script(habits, earlier is not None)
            os._exit(9)
        except Exception:
            traceback.print_exc()
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != 2
    time.sleep(0.02)  # a tick of the clock that stamps files
    return step_count.read_slot(0)


def checkpoints():
    return {
        path: path.stat().st_mtime_ns
        for path in Path("out").rglob("*")
        if path.is_file() and "last" in path.parts
    }


def outcome(habits):
    rule = PlainScript(is_expected=True, is_asked="asked" in habits)
    rule.see(live(habits, None))
    assert not rule.failed(Failure("killed", Ended.KILLED), Cause.FAILURE)
    before = checkpoints()
    if not live(habits, rule.earlier(0.0)).starts_over:
        return "trains"
    return "stops" if checkpoints() == before and Path("out/log").read_text() == "step 25\n" else "destroys"


if __name__ == "__main__":
    torch.set_num_threads(1)
    found = {}
    for line in sys.argv[1:]:
        os.mkdir(line)
        os.chdir(line)
        found[line] = outcome(line.split())
        os.chdir("..")
    print(json.dumps(found))
