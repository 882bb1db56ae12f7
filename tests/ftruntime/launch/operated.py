"""Runs a small Trainer's script, parts of which a test replaces."""

import re
import shutil

from ftruntime.checkpoints.catalogue import recorded, step_in
from tests.processes import Processes

SCRIPT = """\
import os, signal, sys, time, torch
from fthsdp import Trainer
torch.manual_seed(0)
model = torch.nn.Linear(4, {width})
loader = torch.utils.data.DataLoader(torch.randn(1000, 4), batch_size=2)
def order(name): return int(open(name).read())
{before}
job = Trainer(model, torch.optim.AdamW(model.parameters()), loader, save_every=2, {more})
for step in {steps}:
    {body}
    for x in step:
        step.backward(model(x).square().mean())
    time.sleep(0.1)
{after}
"""
PARTS = {
    "width": 1,
    "before": "",
    "more": "",
    "steps": "job.steps(until=order('until'))",
    "body": "",
    "after": "",
}
EVICTION = "if step.number == order('evicted'): os.kill(os.getppid(), signal.SIGTERM)"


def script(**parts):
    return SCRIPT.format(**PARTS | parts)


def saved_steps(place):
    return sorted(map(step_in, recorded(place)))


class OperatedJob(Processes):
    def write(self, **parts):
        (self.folder / "train.py").write_text(script(**parts))

    def pod(self, *options, until=1000, evicted=-1, is_new=True):
        """Launch the job, and return the steps at which it has begun and was saved."""
        if is_new:
            shutil.rmtree(self.folder / "run", ignore_errors=True)
        for name, text in {"until": until, "evicted": evicted, "output.txt": ""}.items():
            (self.folder / name).write_text(str(text))
        launcher = self.fthsdp("launch", "--replicas=1", *options, "--", "train.py")
        assert self.exit_status(launcher) == (evicted >= 0), self.output
        began = re.findall(r"at step (\d+), from", self.output) or [0]
        return int(began[0]), int(re.findall(r"and step (\d+) is saved", self.output)[-1])


def finish_extend_and_go_back(folder, place):
    with OperatedJob(folder) as job:
        job.write(body=EVICTION)
        options = "--checkpoints", place
        job.pod(*options, until=5)
        older = min(recorded(place), key=step_in)
        job.pod(*options, evicted=40)
        assert saved_steps(place)[:-3] == [5] and f"deleted checkpoint {older}:" in job.output, job.output
        base = sorted(recorded(place), key=step_in)[1]
        began, saved = job.pod(*options, "--begin-with", base, evicted=50)
        assert began == step_in(base)
        assert job.pod(*options, "--begin-with", base, until=saved + 1)[0] == saved
        assert f"--begin-with {base} is not used" in job.output
        assert {5, began} < set(saved_steps(place))
