"""What real interpreters do between an error and their exit. The simulator has the timing."""

import json
import os
import subprocess
import sys

import pytest

from ftruntime.observe.activity import ExitWait, exit_wait
from tests.timeouts import unless_starved

SCRIPT = """
import atexit, os, socket, subprocess, sys, threading, time, urllib.request
from pathlib import Path
import torch, torch.distributed as dist
from torch.utils.data import DataLoader
from fthsdp import Trainer, replica_mesh

LONG_S = 18  # the limit is 10 s
replica_mesh()
torch.manual_seed(0)
rank, is_first = dist.get_rank(), os.environ["FTHSDP_LIFE"] == "0"
model = torch.nn.Linear(4, 4)
loader = DataLoader(torch.randn(256, 4), batch_size=4)
config = {"timeouts": {"chunk": 4, "round": 10}}
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = Trainer(model, optimizer, loader, config=config)

def train(fails, steps=None):
    for step in steps or job.steps(until=20):
        for x in step:
            if step.number == 10 and fails:
                raise RuntimeError("bad luck")
            step.backward(model(x).square().mean())

def done(name):
    Path(f"{name}-{rank}.done").touch()
"""
BLOCKED = {
    "a held loop": """
steps = job.steps(until=20)
try:
    train(is_first and rank == 1, steps)
finally:
    dist.barrier()
""",
    "an export": """
try:
    train(False)
    if is_first and rank == 1:
        raise RuntimeError("bad luck")
    dist.barrier()
finally:
    dist.barrier() if rank == 0 or not is_first else dist.recv(torch.zeros(1), 0)
""",
    "before the loop": """
try:
    if is_first and rank == 1:
        raise RuntimeError("bad luck")
    train(False)
finally:
    dist.barrier()
""",
    "a loop that calls next": """
steps = iter(job.steps(until=20))
try:
    while step := next(steps, None):
        for x in step:
            if step.number == 10 and is_first and rank == 1:
                raise RuntimeError("bad luck")
            step.backward(model(x).square().mean())
finally:
    dist.barrier()
""",
    "a handler that exits": """
try:
    train(is_first and rank == 1)
except RuntimeError as error:
    print(error)
    sys.exit(1)
finally:
    dist.barrier()
""",
    "a destructor": """
class Group:
    def __del__(self, sleep=time.sleep):
        sleep(3600)

sys.group = Group() if is_first else None
train(is_first and rank == 1)
""",
}
HANDLES_SLOWLY = """
def upload():
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as sender, server.accept()[0] as receiver:
            for _ in range(5 * LONG_S):
                sender.sendall(bytes(5000))
                receiver.recv(5000)
                time.sleep(0.2)
    done("thread")

try:
    train(is_first)
except RuntimeError:
    time.sleep(LONG_S * (rank == 0))
    dist.barrier()
    done("handler")
    threading.Thread(target=upload).start()
    atexit.register(lambda: (time.sleep(LONG_S), done("atexit"), dist.barrier()))
    raise
"""
GOES_ON = """
try:
    train(True)
except RuntimeError:
    pass
time.sleep(LONG_S)
threading.Thread(target=lambda: (time.sleep(LONG_S), done("thread"))).start()
sys.exit(0)
"""
# In turn, so that each is the only reason to wait.
WORKS_IN_SILENCE = """
def run_program_and_ask_server():
    threading.main_thread().join()
    first.join()
    time.sleep(LONG_S)  # as between the retries of an upload
    done("retry")
    subprocess.run(["sleep", str(LONG_S)])
    done("program")
    with socket.create_server(("127.0.0.1", 0)) as server:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            direct.open(f"http://127.0.0.1:{server.getsockname()[1]}", b"weights", timeout=LONG_S)
        except TimeoutError:
            done("server")
    threading.Event().wait()

threading.Thread(target=run_program_and_ask_server).start()
try:
    train(True)
except RuntimeError:
    first = threading.Thread(target=lambda: (time.sleep(LONG_S), done("handler")))
    first.start()
    raise
"""
PLAIN = """
import datetime, os, signal, sys, threading, time
from pathlib import Path
import torch, torch.distributed as dist

signal.signal(signal.SIGTERM, lambda *_: Path("SIGTERM").touch())
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=int(os.environ.get("TIMEOUT", 1800))))
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
monitor = threading.Thread(target=time.sleep, args=[3600])

def train(fails):
    for step in range(20):
        if step == 10 and fails:
            raise RuntimeError("bad luck")
        model(torch.ones(4)).sum().backward()
        optimizer.step()
"""
FINALLY = "try:\n    train(rank == 1)\nfinally:\n    dist.barrier()"
QUICK = {"FTHSDP_HANG_SECONDS": "15"}
COLD = {"FTHSDP_PRELOAD": "off"}
DOWNLOADS = """
if rank == 0:
    time.sleep(SECONDS)
    dist.barrier()
else:
    try:
        open("data")
    except FileNotFoundError:
        dist.barrier()
"""


def launch(folder, script, *options, begin=SCRIPT, **variables):
    """Return the launcher's result, and the failures that the status lists."""
    (folder / "train.py").write_text(begin + script)
    fthsdp = [sys.executable, "-m", "fthsdp"]
    common = {"cwd": folder, "capture_output": True, "text": True, "timeout": 240}
    command = [*fthsdp, "launch", "--replicas=1", *options, "--", "train.py"]
    result = subprocess.run(command, env=os.environ | variables, **common)
    print(result.stderr)
    return result, json.loads(subprocess.run([*fthsdp, "status", "run", "--json"], **common).stdout)[
        "failures"
    ]


@pytest.mark.real_time
@pytest.mark.parametrize("name", BLOCKED)
def test_a_rank_that_cannot_exit_is_restarted_for_its_error(tmp_path, name):
    result, (failure,) = launch(tmp_path, BLOCKED[name], "--ranks=2")
    assert result.returncode == 0 and "rolls back" not in result.stderr
    assert (failure["code"], failure["ranks"]) == ("exception", [1])
    assert "did not exit: RuntimeError: bad luck" in failure["cause"]


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("try:\n    train(True)\nexcept RuntimeError:\n    sys.exit(3)", "RuntimeError: bad luck"),
        ("for step in job.steps(until=20):\n    sys.exit(3)", "SystemExit: 3"),
    ],
    ids=["in a handler", "in the loop"],
)
def test_sys_exit_beside_a_thread_uses_up_the_tries(tmp_path, script, error):
    monitor = "threading.Thread(target=threading.Event().wait).start()\n"
    result, failures = launch(tmp_path, monitor + script, "--max-restarts=0")
    assert result.returncode == 1 and [failure["code"] for failure in failures] == ["exception"]
    assert any("the job has failed" in line and error in line for line in result.stderr.splitlines()[-3:])


@pytest.mark.real_time
def test_slow_work_after_an_error_is_awaited(tmp_path):
    result, (failure,) = launch(tmp_path, HANDLES_SLOWLY, "--ranks=2")
    assert result.returncode == 0 and len(list(tmp_path.glob("*.done"))) == 3 * 2
    assert failure["code"] == "exception" and "did not exit" not in failure["cause"]


@pytest.mark.real_time
def test_a_script_that_catches_its_error_goes_on(tmp_path):
    _, failures = launch(tmp_path, GOES_ON)
    assert (tmp_path / "thread-0.done").exists() and not failures


@pytest.mark.real_time
def test_a_clean_exit_of_a_new_interpreter_is_no_failure(tmp_path):
    script = """
threading.Thread(target=lambda: (threading.main_thread().join(), time.sleep(LONG_S), done("thread"))).start()
for step in job.steps(until=20):
    sys.exit(0)
"""
    _, failures = launch(tmp_path, script, "--max-restarts=0", **COLD)
    assert (tmp_path / "thread-0.done").exists() and not failures


@pytest.mark.real_time
def test_a_handler_may_wait_for_a_rank_that_evaluates_in_a_pause(tmp_path):
    script = """
try:
    for step in job.steps(until=20):
        for x in step:
            step.backward(model(x).square().mean())
        if step.number == 10:
            with job.pause():
                time.sleep(LONG_S * (rank == 0))
            raise RuntimeError("stop early")
except RuntimeError:
    dist.barrier()
    done("export")
"""
    result, _ = launch(tmp_path, script, "--ranks=2", "--max-restarts=0")
    assert result.returncode == 0 and len(list(tmp_path.glob("*.done"))) == 2


@pytest.mark.real_time
def test_threads_that_work_in_silence_are_awaited_until_they_idle(tmp_path):
    _, (failure,) = launch(tmp_path, WORKS_IN_SILENCE, "--max-restarts=0")
    assert {path.stem for path in tmp_path.glob("*.done")} == {
        "handler-0",
        "retry-0",
        "program-0",
        "server-0",
    }
    assert "did not exit: RuntimeError: bad luck" in failure["cause"]


@pytest.mark.real_time
@pytest.mark.parametrize(
    "fails",
    [
        "train(True)",
        "train(False), {}[0]",
        "steps = job.steps(until=20); next(steps), {}[0]",
        "optimizer.register_step_pre_hook(lambda *_: {}[0]), train(False)",
    ],
    ids=["in the loop", "after the loop", "after next", "in an update"],
)
def test_a_thread_of_the_handler_that_never_ends_is_ended(tmp_path, fails):
    script = f"try:\n    {fails}\nfinally:\n    threading.Thread(target=time.sleep, args=[3600]).start()"
    variables = QUICK | {"FTHSDP_NOTICE_SECONDS": "5"}
    result, (failure,) = launch(tmp_path, script, "--max-restarts=0", **variables)
    assert result.returncode == 1
    with unless_starved():  # or its start counts as idle
        assert failure["code"] == "exception" and "did not exit" in failure["cause"]


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("script", "ranks", "variables", "error"),
    [
        (FINALLY, 2, QUICK, "RuntimeError: bad luck (train.py, line 16)"),
        (FINALLY, 2, {"TIMEOUT": "20"}, "RuntimeError: bad luck"),
        ("monitor.start()\ntrain(True)", 1, QUICK | COLD, "RuntimeError: bad luck"),
        ("monitor.start()\ntrain(False)\nsys.exit(3)", 1, QUICK, "SystemExit: 3"),
    ],
    ids=["finally", "a collective times out", "a thread", "sys.exit"],
)
def test_a_script_without_a_trainer_that_cannot_exit_fails_with_its_error(
    tmp_path, script, ranks, variables, error
):
    options = f"--ranks={ranks}", "--max-restarts=0"
    result, (failure,) = launch(tmp_path, script, *options, begin=PLAIN, **variables)
    assert (result.returncode, failure["code"], failure["ranks"]) == (1, "exception", [ranks - 1])
    assert error in failure["cause"] and error in result.stderr.splitlines()[-1]
    assert ("then a collective failed" in result.stderr) == ("TIMEOUT" in variables)
    assert "TIMEOUT" in variables or not (tmp_path / "SIGTERM").exists(), "a hang gets no time to save either"


@pytest.mark.real_time
def test_a_script_without_a_trainer_may_wait_in_a_handler_and_go_on(tmp_path):
    script = DOWNLOADS.replace("SECONDS", "70") + "train(False)"  # beyond the default ``timeouts.round``
    result, failures = launch(tmp_path, script, "--ranks=2", "--max-restarts=0", begin=PLAIN)
    assert result.returncode == 0 and not failures


@pytest.mark.real_time
def test_a_rank_that_hangs_is_named_although_another_waits_for_it_in_a_handler(tmp_path):
    script = DOWNLOADS.replace("SECONDS", "3600")
    _, (failure,) = launch(tmp_path, script, "--ranks=2", "--max-restarts=0", begin=PLAIN, **QUICK)
    assert (failure["code"], failure["ranks"]) == ("hang", [0])


def test_a_series_of_collectives_is_no_single_wait():
    library = {"__name__": "torch.distributed.distributed_c10d"}
    exec("def barrier(look):\n    return look(), look()", library)
    for _ in range(2):
        seen = library["barrier"](lambda: exit_wait(sys._getframe()))
        assert seen == ((ExitWait.RANKS, True), (ExitWait.RANKS, False))
