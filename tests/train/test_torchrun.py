"""torchrun, one for each replica, with the commands of docs/launch.md: a rank is killed, and all end well."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from multiprocessing.connection import wait
from pathlib import Path

import pytest

from conformance.checker.reader import LogReader

from .running import ROOT, end_equal

pytestmark = pytest.mark.slow
# The job cannot end before the test has made the file "go-on".
SCRIPT = """
import os, time, torch
from fthsdp import Trainer
from tests.train.scripts import loader, loss_of, network

model = network()
config = {"timeouts": {"start_grace": 300, "linger": 300}, "stragglers": "ignore"}
job = Trainer(model, torch.optim.AdamW(model.parameters()), data=loader(), config=config)
for step in job.steps(until=10):
    if (job.me.replica, job.me.position, job.me.life, step.number) == (1, 1, 0, 3):
        os.kill(os.getpid(), 9)
    if step.number == 6:
        with job.pause():
            while not os.path.exists("go-on"):
                time.sleep(0.2)
    for x, y in step:
        step.backward(loss_of(model, x, y))
if job.me.position == 0:
    torch.save(list(model.parameters()), f"p.{job.me.replica}")
"""


def commands():
    """The three commands of the page: the token, the store, and the torchrun of one replica."""
    page = (ROOT / "docs/launch.md").read_text(encoding="utf-8")
    block = next(b for b in re.findall(r"```sh\n(.*?)```", page, re.S) if "torchrun" in b)
    token, store, replica = re.sub(r"\\\n\s*", "", block).splitlines()
    return token, store.split("#")[0], replica.split("#")[0]


def changed(command, words):
    """``command`` with the values of this machine in place of the page's; each must be there."""
    for old, new in words.items():
        assert old in command, f"the page no longer says {old}"
        command = command.replace(old, new)
    return command


class Job:
    """The store and a torchrun for each of two replicas, in ``folder``."""

    def __init__(self, folder):
        self.folder, self.processes = folder, []
        token, store, replica = commands()
        self.environment = {
            **os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT), "RES_OPTIONS": "timeout:1 attempts:1", "FTHSDP_JOURNALS": str(folder),
            "FTHSDP_NOTICE_SECONDS": "1",
        }  # fmt: skip
        self.environment["FTHSDP_TOKEN"] = self._shell(f"{token}; echo $FTHSDP_TOKEN")
        store = changed(store, {"eth0": "lo", "29600": "0", "python": "exec python"})
        port = self._served(self._start(store, subprocess.PIPE))
        mine = {"eth0": "lo", "host:29600": f"127.0.0.1:{port}", "REPLICAS=3": "REPLICAS=2"}
        mine |= {"examples/train_lm.py": "train.py", "torchrun": "exec torchrun"}
        (folder / "train.py").write_text(SCRIPT)
        command = changed(replica, mine)
        self._commands = [changed(command, {"REPLICA=0": f"REPLICA={r}"}) for r in range(2)]
        self.torchruns = [self.torchrun(replica) for replica in range(2)]

    def torchrun(self, replica):
        return self._start(self._commands[replica], self.out(replica).open("ab"))

    def _shell(self, command):
        return subprocess.check_output(["bash", "-c", command], env=self.environment, text=True).strip()

    def _start(self, command, out):
        process = subprocess.Popen(
            ["bash", "-c", command],
            stdout=out,
            stderr=subprocess.STDOUT,
            env=self.environment,
            cwd=self.folder,
        )
        self.processes.append(process)
        return process

    def _served(self, store):
        assert wait([store.stdout], 60), "the store did not come up"
        return store.stdout.readline().split()[-1].decode()

    def out(self, replica):
        return self.folder / f"out.{replica}"

    def close(self):
        for process in self.processes:
            process.terminate()  # torchrun ends its ranks
        for process in self.processes:
            process.wait(60)


def await_registered(log, seconds=300):
    end = time.monotonic() + seconds
    while not (log.exists() and any(entry[0] == "start" for entry in LogReader(log))):
        assert time.monotonic() < end, f"{log.name} was not admitted"
        time.sleep(0.2)


@pytest.fixture
def job(tmp_path):
    made = Job(tmp_path)
    yield made
    made.close()


def test_torchrun_restarts_a_killed_replica_and_all_exit_cleanly(job):
    """The second time by a torchrun that knows of no life before."""
    await_registered(job.folder / "1-0-1.log")  # its second life knows that it is one
    job.torchruns[1].terminate()
    job.torchruns[1].wait(60)
    job.torchruns[1] = job.torchrun(1)
    await_registered(job.folder / "1-0-2.log")
    (job.folder / "go-on").touch()
    assert [process.wait(400) for process in job.torchruns] == [0, 0], [
        job.out(r).read_text() for r in range(2)
    ]
    lives = {path.name for path in job.folder.glob("1-0-*.log")}
    assert lives == {"1-0-0.log", "1-0-1.log", "1-0-2.log"}, "the third one was admitted at once"
    assert not (job.folder / "0-0-1.log").exists(), "nobody else was started again"
    applied = [e for e in LogReader(job.folder / "0-0-0.log") if e[0] == "applied"]
    assert {e[11] for e in applied} == {8, 16}, "meanwhile the other replica trained alone"
    assert end_equal(job.folder / "p.0", job.folder / "p.1")
