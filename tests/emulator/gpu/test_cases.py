"""One test for each ``case_*`` function of the files ``*_cases.py``, which need mock GPUs.

One server imports torch. It forks a process for each file, which installs the mock and forks the cases.
"""

import contextlib
import os
import re
import subprocess
import sys
from functools import partial
from multiprocessing import Pipe
from pathlib import Path

import pytest

from conformance.crashtest.submission import kill_descendants
from ftruntime.launch.ranks.fork_server import Fork, ForkServer
from tests.emulator.gpu.cases import serve
from tests.emulator.gpu.example_cases import RUNS

ROOT = Path(__file__).parents[3]
CASE_S = 3600  # only against a hang: the case of 200 model families needs over 20 minutes on a slow machine
END_S = 60
REAL_TIME = re.compile(r"through_a_kill|that_a_fault_hits|meet_faults|a_zombie")
NIGHTLY = re.compile(r"every_family_of|no_operator_of_the_database")
PLANTS_RACE = re.compile(r"is_a_race|race_is_reported|hides_no_race|protects_only|planted_mistakes")


def cases():
    for file in sorted(
        [*ROOT.glob("tests/emulator/gpu/*_cases.py"), ROOT / "tests/ftruntime/ftar/mock_gpu_cases.py"]
    ):
        topic = file.stem.removesuffix("_cases")
        stem = file.stem.replace("refusal", "device")  # They share a set-up.
        module = ".".join((*file.parent.relative_to(ROOT).parts, stem))
        names = RUNS if topic == "example" else re.findall(r"^def case_(\w+)", file.read_text(), re.MULTILINE)
        for name in names:
            marks = [pytest.mark.real_time] if REAL_TIME.search(name) else []
            marks += [pytest.mark.nightly] if NIGHTLY.search(name) else []
            marks += [pytest.mark.plants_race] if PLANTS_RACE.search(name) else []
            yield pytest.param(module, f"case_{name}", id=f"{topic}-{name}", marks=marks)


class Runner:
    """Runs cases, and keeps the process of the last one's file for the next."""

    def __init__(self, output):
        with pytest.MonkeyPatch.context() as patch:
            patch.delenv("TRITON_INTERPRET", raising=False)  # conftest.py sets it, and users seldom do
            self._environment = dict(os.environ)
            self._server = ForkServer("random", sys.path)
        self._module = None
        self._output = output

    def run(self, module, name):
        """Return the case's exit status, or None if it had none in time, and its output."""
        self._output.write_text("")
        if module != self._module:
            self._start(module)
        with contextlib.suppress(EOFError, OSError):
            self._connection.send(name)
            if self._connection.poll(CASE_S):
                return self._connection.recv(), self._output.read_text()
        self._stop()
        return None, self._output.read_text()

    def _start(self, module):
        self._stop()
        self._connection, far = Pipe()
        preload = ["emulator.gpu.installation"]
        request = Fork(partial(serve, module), self._environment, str(ROOT), sys.path, preload)
        with far, self._output.open("ab") as output:
            self._process = self._server.fork(request, output.fileno(), far.fileno())
        self._module = module

    def _stop(self):
        if self._module:
            kill_descendants(self._process.pid)
            self._connection.close()  # The process then deletes its files, and ends.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(END_S)
            self._process.kill()
        self._module = None

    def close(self):
        self._stop()
        self._server.close()


@pytest.fixture(scope="session")
def runner(tmp_path_factory):
    with contextlib.closing(Runner(tmp_path_factory.mktemp("cases") / "output")) as started:
        yield started


@pytest.mark.slow
@pytest.mark.parametrize(("module", "name"), list(cases()))
def test_case(module, name, runner):
    status, output = runner.run(module, name)
    assert status == 0, output
