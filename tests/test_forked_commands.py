"""The mark ``forks`` starts commands that behave as new interpreters do."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]

IS_FORK = "import sys; print('torch' in sys.modules)"
SHOWS = """
import json, os, sys, beside, listed
own = sorted(name for name in sys.modules if name.startswith(("tests", "emulator", "beside")))
print(json.dumps([__name__, sys.argv, os.getcwd(), dict(os.environ), input(), own, "torch" in sys.modules]))
sys.exit("the end")
"""
WAITS = "import os, sys, time; print('waits', 'torch' in sys.modules, flush=True); time.sleep(600)"


def printed(code, **variables):
    return subprocess.check_output(
        [sys.executable, "-c", code], env=os.environ | variables, text=True
    ).strip()


@pytest.mark.parametrize(
    "program", [["shows.py"], ["-m", "shows"], ["-c", SHOWS]], ids=lambda words: words[0]
)
def test_a_fork_gets_the_arguments_folder_variables_streams_and_status_of_a_new_process(tmp_path, program):
    (tmp_path / "path").mkdir()
    for name, text in {"shows.py": SHOWS, "beside.py": "", "path/listed.py": ""}.items():
        (tmp_path / name).write_text(text)
    variables = os.environ | {"PYTHONPATH": str(tmp_path / "path"), "GIVEN": "1"}
    options = {"cwd": tmp_path, "env": variables, "input": "typed\n", "capture_output": True, "text": True}
    fork, new = (
        subprocess.run([sys.executable, *flags, *program, "one"], **options) for flags in ([], ["-B"])
    )
    assert (fork.returncode, fork.stderr) == (new.returncode, new.stderr) == (1, "the end\n")
    *shown, is_fork = json.loads(fork.stdout)
    assert is_fork and json.loads(new.stdout) == [*shown, False]


def test_consecutive_forks_have_other_hashes_and_all_draw_their_own_numbers():
    code = "import numpy, torch; print(hash('a'), torch.rand(1, dtype=float).item(), numpy.random.rand())"
    hashes, *draws = zip(*(printed(code).split() for _ in range(3)), strict=True)
    assert hashes[0] != hashes[1] or os.environ.get("PYTHONHASHSEED", "").isdigit()
    assert [len(set(numbers)) for numbers in draws] == [3, 3]


def test_what_acts_at_the_start_gets_a_new_interpreter(tmp_path):
    assert printed(IS_FORK, PYTHONPATH=str(tmp_path)) == "True"
    (tmp_path / "sitecustomize.py").touch()
    assert printed(IS_FORK, PYTHONPATH=str(tmp_path)) == printed(IS_FORK, PYTHONWARNINGS="error") == "False"


@pytest.mark.new_interpreters
def test_a_marked_exception_gets_a_new_interpreter():
    assert printed(IS_FORK) == "False"


@pytest.mark.parametrize("starter", ["fthsdp launch --replicas 1 --ranks 2 --", "torch.distributed.run"])
def test_ranks_are_forks_too_and_can_be_found(tmp_path, starter):
    (tmp_path / "waits.py").write_text(WAITS)
    words = starter.split()
    if len(words) == 1:
        words += ["--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", 2]
    with Processes(tmp_path, FTHSDP_REPLICA="0") as job:
        job.start(sys.executable, "-m", *words, "waits.py")
        job.runs_until(lambda: job.output.count("waits True") == 2)
        assert job.rank(0, 0).pid != job.rank(0, 1).pid


def test_a_killed_fork_reports_its_signal():
    with subprocess.Popen([sys.executable, "-c", WAITS], stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"waits True\n"
        process.terminate()
    assert process.returncode == -signal.SIGTERM
