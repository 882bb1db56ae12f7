"""Starts the processes of a real job, waits for what they do, and leaves none behind."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil

from emulator.virtual.workers.ports import free_port

ROOT = Path(__file__).resolve().parents[1]
FTHSDP = [sys.executable, "-c", "from fthsdp.cli import main; main()"]
# Variables with these prefixes act when a process starts or imports torch, which a fork does not repeat.
EARLY = ("PYTHON", "LD_", "OMP_", "TORCH_", "CUDA_", "FTHSDP_COMPILED", "FTHSDP_HOOK", "FTHSDP_PRELOAD")


def free_port_pair():
    """Return a free port whose successor is free too."""
    while True:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", (port := free_port()) + 1)):
            return port


class Processes(contextlib.AbstractContextManager):
    """Processes that run in ``folder`` with ``variables``, and print to its ``output.txt``."""

    patience_s = 240.0  # for each wait; a busy machine is slow

    def __init__(self, folder, **variables):
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = self.working_directory = folder
        self.processes = []
        path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        quick = {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "timeout:1 attempts:1"}  # see .ci/environment
        inherited = dict(os.environ)
        if inherited.get("FTHSDP_HANG_SECONDS") == "0":  # only for pytest itself: jobs run as they ship
            del inherited["FTHSDP_HANG_SECONDS"]
        self.variables = {**quick, **inherited, "PYTHONPATH": path, **variables}

    def __exit__(self, *_):
        self.close()

    def start(self, *command, stdin=None, stdout=None, stderr=None, start_new_session=False, **variables):
        words, environment = [*map(str, command)], self.variables | variables
        with (self.folder / "output.txt").open("a") as output:
            streams = {"stdin": stdin, "stdout": stdout or output, "stderr": stderr or output}
            options = {"cwd": self.working_directory, "env": environment, **streams}
            process = subprocess.Popen(words, start_new_session=start_new_session, **options)
        self.processes.append(process)
        return process

    def fthsdp(self, *arguments, **variables):
        return self.start(*FTHSDP, *arguments, **variables)

    @property
    def output(self):
        return (self.folder / "output.txt").read_text()

    def diagnosis(self):
        """Return what a failed wait shows."""
        return self.output[-4000:]

    def running(self):
        return [process for process in self.processes if process.poll() is None]

    def sleep(self, seconds):
        time.sleep(seconds)

    def until(self, done, every_s=0.05):
        deadline = time.monotonic() + self.patience_s
        while not done():
            assert time.monotonic() < deadline, self.diagnosis()
            self.sleep(every_s)

    def runs_until(self, done):
        """Wait as ``until`` does, but fail as soon as all processes have ended."""
        self.until(lambda: done() or not self.running())
        assert self.running() or done(), self.diagnosis()

    def until_printed(self, text):
        self.runs_until(lambda: text in self.output)

    def exit_status(self, process):
        self.until(lambda: process.poll() is not None)
        return process.returncode

    def statuses(self):
        """Wait for all processes that were started since the last call, and return their exit statuses."""
        self.until(lambda: not self.running())
        ended, self.processes = self.processes, []
        return [process.returncode for process in ended]

    def descendants(self):
        found = []
        for process in self.running():
            with contextlib.suppress(psutil.NoSuchProcess):
                parent = psutil.Process(process.pid)
                found += [parent, *parent.children(recursive=True)]
        return found

    def rank(self, replica, position):
        """Return the process of a rank. Its parent is its node, or the launcher."""
        for process in self.descendants():
            with contextlib.suppress(psutil.Error):
                found = process.environ()
                if (found.get("FTHSDP_REPLICA"), found.get("RANK")) == (str(replica), str(position)):
                    return process
        raise AssertionError(f"rank {replica}/{position} does not run")

    def note(self, entry, **fault):
        """Tell ``fthsdp check`` what is done to the job, whose run folder must be ``folder``."""
        with (self.folder / "faults.jsonl").open("a") as faults:
            print(json.dumps([entry, time.monotonic(), fault]), file=faults)

    def crash(self, replica, position):
        victim = self.rank(replica, position)
        self.note("fault", kind="crash", rank=[replica, position])
        victim.kill()

    def close(self):
        for process in self.descendants():
            with contextlib.suppress(psutil.Error):
                process.kill()
        for process in self.processes:
            process.wait()
