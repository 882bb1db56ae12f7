"""torchrun, one for each replica, as in docs/cluster.md: a rank is killed, and all end well."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from faultinject.checker.reader import LogReader
from tests.processes import Processes, free_port

from .running import ROOT, end_equal

pytestmark = pytest.mark.slow
# The job cannot end before the test has made the file "go-on".
SCRIPT = """
import os, time, torch
from fthsdp import Trainer
from tests.ftruntime.train.scripts import loader, loss_of, network

model = network()
config = {"timeouts": {"start_grace": 300, "linger": 300}, "stragglers": "ignore"}
job = Trainer(model, torch.optim.AdamW(model.parameters()), data=loader(), batch="elastic", config=config)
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
    page = (ROOT / "docs/cluster.md").read_text(encoding="utf-8")
    block = next(b for b in re.findall(r"```sh\n(.*?)```", page, re.S) if "ftruntime.stores.serve" in b)
    token, store, replica = re.sub(r"\\\n\s*", "", block).splitlines()
    return token, store.split("#")[0], replica.split("#")[0]


def changed(command, words):
    """``command`` with the values of this machine in place of the page's; each must be there."""
    for old, new in words.items():
        assert old in command, f"the page no longer says {old}"
        command = command.replace(old, new)
    return command


class Job(Processes):
    """The store and a torchrun for each of two replicas, in ``folder``."""

    def __init__(self, folder):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        super().__init__(folder, PATH=path, FTHSDP_JOURNALS=str(folder), FTHSDP_NOTICE_SECONDS="1")
        token, store, replica = commands()
        echo = ["bash", "-c", f"{token}; echo $FTHSDP_TOKEN"]
        self.variables["FTHSDP_TOKEN"] = subprocess.check_output(echo, env=self.variables, text=True).strip()
        port = free_port()
        self.start("bash", "-c", changed(store, {"eth0": "lo", "29600": str(port), "python": "exec python"}))
        self.until_printed(str(port))
        mine = {"eth0": "lo", "host:29600": f"127.0.0.1:{port}", "REPLICAS=3": "REPLICAS=2"}
        mine |= {"examples/train_lm.py": "train.py", "torchrun": "exec torchrun"}
        (folder / "train.py").write_text(SCRIPT)
        command = changed(replica, mine)
        self._commands = [changed(command, {"REPLICA=0": f"REPLICA={r}"}) for r in range(2)]
        self.torchruns = [self.torchrun(replica) for replica in range(2)]

    def torchrun(self, replica):
        return self.start("bash", "-c", self._commands[replica])

    def until_registered(self, journal):
        log = self.folder / journal
        self.until(lambda: log.exists() and any(entry[0] == "start" for entry in LogReader(log)))


@pytest.fixture
def job(tmp_path):
    with Job(tmp_path) as made:
        yield made


def test_torchrun_restarts_a_killed_replica_and_all_exit_cleanly(job):
    """The second time by a torchrun that knows of no life before."""
    job.until_registered("1-0-1.log")  # its second life knows that it is one
    job.torchruns[1].terminate()
    job.torchruns[1].wait(60)
    job.torchruns[1] = job.torchrun(1)
    job.until_registered("1-0-2.log")
    (job.folder / "go-on").touch()
    assert [job.exit_status(process) for process in job.torchruns] == [0, 0], job.output
    lives = {path.name for path in job.folder.glob("1-0-*.log")}
    assert lives == {"1-0-0.log", "1-0-1.log", "1-0-2.log"}, "the third one was admitted at once"
    assert not (job.folder / "0-0-1.log").exists(), "nobody else was started again"
    applied = [e for e in LogReader(job.folder / "0-0-0.log") if e[0] == "applied"]
    assert {e[11] for e in applied} == {8, 16}, "meanwhile the other replica trained alone"
    assert end_equal(job.folder / "p.0", job.folder / "p.1")


EXPORTS_LATE = """
import os, time, torch, fthsdp
model = torch.nn.Linear(1, 1)
data = torch.utils.data.DataLoader(torch.ones(16, 1))
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), data)
for step in job.steps(until=2):
    for x in step:
        step.backward(model(x).mean() * torch.nan)
time.sleep(5 * job.me.position)
os.mkdir(f"export-{job.me.position}")
"""


def test_a_job_that_fails_after_its_loop_lets_all_ranks_export(tmp_path):
    (tmp_path / "train.py").write_text(EXPORTS_LATE)
    line = "-m torch.distributed.run --standalone --local-addr=127.0.0.1 --nproc-per-node=2 train.py"
    ran = subprocess.run([sys.executable, *line.split()], cwd=tmp_path, capture_output=True, timeout=400)
    assert ran.returncode and b"goes on, and then fails" in ran.stderr, ran.stderr
    assert len(list(tmp_path.glob("export-*"))) == 2
