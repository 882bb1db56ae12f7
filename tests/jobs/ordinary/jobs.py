"""Runs an ordinary job under torchrun, or converted under the launcher and through faults."""

import re
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from emulator.virtual.workers.ports import free_port
from tests.ftruntime.driver.launched import Launched
from tests.processes import Processes

HERE = Path(__file__).parent
RANKS = 2  # of a replica
STEPS = 64
OUTAGE_S = 100
# Steps take milliseconds, so a survivor would finish the job before a replica has restarted.
PACE_S = 8
ARGUMENTS = {
    "pretraining": f"--steps={STEPS}",
    "finetuning": f"--steps={STEPS}",
    "multimodal": f"steps={STEPS}",
    "experts": f"--training.steps={STEPS}",
}
NAMES = [pytest.param(name, marks=[pytest.mark.titan("0.3")] * (name == "experts")) for name in ARGUMENTS]
# The distance from the stock run's weights, relative to their norm. Ranks add gradients in another order.
TOLERANCES = {"pretraining": 1e-3, "finetuning": 5e-3, "multimodal": 1e-5, "experts": 1e-4}
OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HF_HUB_OFFLINE": "1"}


class Cost(NamedTuple):
    """What a fault has cost. ``restarts`` has a count for each replica."""

    lost_steps: int
    restarts: list[int]


def run_stock(name, replicas, folder):
    with Processes(folder, WITNESS=str(folder), **OFFLINE) as job:
        job.patience_s = 900.0
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--master-port", free_port()]
        job.start(*torchrun, "--nproc-per-node", replicas * RANKS, HERE / name / "stock.py", ARGUMENTS[name])
        assert job.statuses() == [0], job.diagnosis()


def rows_by_step(folder):
    """Return the checksums of each step's rows. They are sets, since a fault makes a job repeat rows."""
    rows = defaultdict(set)
    for line in (folder / "rows").read_text().splitlines():
        step, checksum = map(int, line.split())
        rows[step].add(checksum)
    return rows


def exported_weights(name, folder):
    if name == "finetuning":
        return load_file(folder / "output/final/model.safetensors")
    if name == "experts":
        (checkpoint,) = folder.glob(f"outputs/*/step-{STEPS}")
        dcp_to_torch_save(checkpoint, folder / "final.pt")
    return torch.load(folder / "final.pt")


def distance(name, stock_folder, own_folder):
    expected, found = (exported_weights(name, folder) for folder in (stock_folder, own_folder))
    assert found.keys() == expected.keys()
    stock, ours = (torch.cat([one[key].float().flatten() for key in expected]) for one in (expected, found))
    relative = float((ours - stock).norm() / stock.norm())
    print(f"the distance from the stock run is {relative:.1e}")
    return relative


class ConvertedJob(Launched):
    """A converted job, which trains only as far as the test allows. Faults hit rank 1 of replica 0."""

    patience_s = 480.0  # less than the full limit for a hang, which must not be what ends one

    def __init__(self, name, replicas, folder):
        port = free_port()
        super().__init__(folder, f"127.0.0.1:{port}", WITNESS=str(folder), **OFFLINE)
        self.working_directory = folder
        self._replicas = replicas
        self._command = ["launch", "--replicas", replicas, "--ranks", RANKS, "--store-port", port]
        self._command += ["--checkpoints", "server/checkpoints"]
        self._command += ["--", HERE / name / "converted.py", ARGUMENTS[name]]
        self._allowed = 0
        (folder / "server").mkdir()
        for step in range(STEPS):
            (folder / f"hold-{step}").touch()

    def begin_with_source(self, source, steps):
        """Let the release in ``source`` begin ``steps`` steps, stop it, and return the step that it has
        saved. Only its rows and its log show those, since its store refuses another release's observer."""
        launcher = self.fthsdp(*self._command, PYTHONPATH=f"{source}:{self.variables['PYTHONPATH']}")
        self._allow(steps)
        self.runs_until(lambda: (self.folder / "rows").exists() and steps - 1 in rows_by_step(self.folder))
        assert str(source) in self.rank(0, 0).environ()["PYTHONPATH"]
        launcher.terminate()
        self._allow(steps + 2)
        self.exit_status(launcher)
        self.follow(self._at.store)
        return int(re.findall(r"step (\d+) is saved", self.output)[-1])

    def launch(self):
        self._launcher = self.fthsdp(*self._command)
        self._allow(self._allowed + 1)
        self._all_train_again()

    def finish(self):
        self._allow(STEPS)
        assert self.exit_status(self._launcher) == 0, self.diagnosis()

    def cost_of(self, fault):
        """Call the method ``fault``, and wait until all replicas train again."""
        rollbacks, before = set(self.rollbacks), self.incarnations
        getattr(self, fault)()
        self._all_train_again()
        lost_steps = sum(start - end for start, end in self.rollbacks - rollbacks)
        return Cost(lost_steps, [now - then for now, then in zip(self.incarnations, before, strict=True)])

    def kill(self):
        self._fail("kill")

    def hang(self):
        self._fail("hang")

    def stall(self):
        """The server of the data and the checkpoints is away. Reads of data wait, and saves fail."""
        server, away = self.folder / "server", self.folder / "away"
        server.rename(away)
        server.write_text(str(time.time() + OUTAGE_S))
        (self.folder / "outage").hardlink_to(server)
        self._allow(self._allowed + 12)  # more than any loader has read ahead
        self.sleep(OUTAGE_S - 2)
        assert self.step < self._allowed, "the job has not needed its storage"
        server.unlink()
        away.rename(server)

    def requeue(self):
        self._launcher.terminate()
        self._allow(self._allowed + 2)
        self.exit_status(self._launcher)
        self.requeued_at = self.step
        self.launch()

    def _fail(self, kind):
        rank, before = self.rank(0, 1), self.incarnations[0]
        order = self.folder / kind
        order.touch()
        self._train_slowly_until(lambda: not order.exists())
        began = time.monotonic()
        self._train_slowly_until(lambda: not rank.is_running())
        print(f"the rank with the {kind} was gone after {time.monotonic() - began:.0f} s")
        self._train_slowly_until(lambda: self.incarnations[0] > before)

    def _all_train_again(self):
        goal = self._allowed + 1
        self._allow(goal)
        self._train_slowly_until(
            lambda: self.step >= goal and len(self.head.end.contributors) == self._replicas
        )

    def _train_slowly_until(self, done):
        def pace():
            assert self.running() and self._allowed < STEPS, self.diagnosis()
            if self.step >= self._allowed and time.monotonic() > self.commit_times[-1] + PACE_S:
                self._allow(self._allowed + 1)

        self.until(lambda: done() or pace())

    def _allow(self, steps):
        for step in range(self._allowed, steps):
            (self.folder / f"hold-{step}").unlink(missing_ok=True)
        self._allowed = steps
