"""Starts ``alone_rank.py`` without ``fthsdp launch``, and takes it through its kill and its SIGTERM."""

import re
import sys
import threading
from pathlib import Path

from ftruntime.system.threads import RankThread
from tests.processes import Processes, free_port

SCRIPT = str(Path(__file__).with_name("alone_rank.py"))
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--max-restarts=1"]


class Site(Processes):
    """The working directory of ``alone_rank.py``, with the files that it leaves there."""

    def preempt(self, send_sigterm):
        waiting = self.folder / "waiting"
        self.until(lambda: waiting.exists() or any(one.poll() is not None for one in self.processes))
        assert waiting.exists(), self.output[-4000:]
        (self.folder / "preempted").touch()
        send_sigterm()

    def newest(self):
        """The variable that continues the job from its newest checkpoint, if it is a Trainer's."""
        sealed = self.folder.glob("checkpoints-*/*/step-*/recorded.json")
        found = max(sealed, key=lambda file: int(re.findall(r"\d+", file.parent.name)[0]), default=None)
        return {"FTHSDP_BEGIN_WITH": str(found.parent)} if found else {}

    @property
    def starts(self):
        return list(map(int, (self.folder / "starts").read_text().split()))

    @property
    def weights(self):
        assert (self.folder / "weights").exists(), self.output[-4000:]
        return (self.folder / "weights").read_text()


def await_storage():
    """Wait for the last writes of the jobs of this process, as its exit would."""
    for thread in threading.enumerate():
        if not (thread.daemon or thread is threading.main_thread()) and isinstance(thread, RankThread):
            thread.join()


def torchrun():
    return [[*TORCHRUN, "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]]


def torchrun_on(hosts, folder):
    meeting = ["--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint={hosts[0].name}:29400"]
    return [[*host.enter[:-1], f"--wdns={folder}", *TORCHRUN, *meeting] for host in hosts]


def through_faults(site, launchers, loop="trainer"):
    """Run the script under ``launchers()``, which restart it after the kill. Only the last of them gets
    SIGTERM, as when one host is preempted. The job is then started again by hand."""

    def start(**variables):
        return [site.start(*launcher, SCRIPT, loop, "faults", **variables) for launcher in launchers()]

    *others, last = start()
    site.preempt(last.terminate)
    site.until(lambda: last.poll() is not None)
    for other in others:  # with a restart left, it would wait ten minutes for the lost host
        other.terminate()
    site.statuses()
    start(**site.newest())
    assert not any(site.statuses()), site.output[-4000:]
