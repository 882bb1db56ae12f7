"""Each line runs under torchrun and under ``fthsdp launch``, so that torchrun gives the expected values."""

import contextlib
import json
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.ftruntime.stores.served import ROOT, TOKEN
from tests.processes import FTHSDP, Processes, free_port_pair

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
DIFFERENT = (
    "FTHSDP_",
    "GLOO_SOCKET_IFNAME",
    "TORCH_GLOO_LAZY_INIT",
    "PYTHONUNBUFFERED",
)  # the guide has them
STATIC = "--nnodes 2 --master_addr localhost --master_port PORT"
C10D = "--nnodes=2 --node_rank 0 --rdzv_backend c10d --rdzv_endpoint 127.0.0.1:PORT --rdzv_id 7 train.py"
POD = "PET_NNODES=2 PET_NPROC_PER_NODE=2 PET_MASTER_ADDR=127.0.0.1 PET_MASTER_PORT=PORT"
TWO = "--nproc-per-node 2"
# What happens, and the line of each host.
LINES = {
    "bare": ("uploads", "train.py --port 8000 --folder x"),
    "nanochat": ("SIGINT", "--standalone --nproc_per_node=2 -m train -- --depth=4 -- x"),
    "torchtitan": (
        "SIGHUP",
        f"{TWO} --rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 --role rank --tee 3"
        " --log-dir logs --duplicate-stdout-filters out -m train",
    ),
    "megatron": ("SIGTERM", f"{STATIC} --node_rank 1 train.py b", f"{STATIC} --node_rank 0 train.py a"),
    "kubeflow": ("", f"{POD} PET_NODE_RANK=1 train.py", f"{POD} PET_NODE_RANK=0 train.py"),
    "c10d": ("", C10D, C10D),
    "slurm": ("SIGUSR1", f"{TWO} --signals-to-handle SIGTERM,SIGUSR1 --shutdown-timeout 120 train.py"),
    "restarts": (
        "exit 76",
        "--nnode 1 --nproc_per 2 --master-port PORT --max_restarts 1 --redirect 0:1,1:2"
        " --log_dir logs train.py",
    ),
    "failure": ("exit 75", f"{TWO} --no-python python train.py ${{local_rank}}"),
}


def without_random_names(text):
    text = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UUID", text)
    return re.sub(r"_\w{8}/", "/", text)


def outcome(launcher, folder, port, does, *lines):
    shutil.rmtree(folder, ignore_errors=True)
    job = Processes(folder, FTHSDP_TOKEN=TOKEN, TMPDIR=str(folder), DOES=does)
    shutil.copy(Path(__file__).with_name("seeing_rank.py"), folder / "train.py")
    del job.variables["OMP_NUM_THREADS"]
    job.variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with job, (folder / "stdout.log").open("a") as stdout, contextlib.ExitStack() as stack:
        stack.callback((folder / "ended").touch)
        for line in lines:
            words = re.sub(r"\bPORT", str(port), line).split()
            own = dict(word.split("=") for word in words if word.startswith("PET_"))
            # Under nohup the tests ignore SIGHUP, and the launcher would leave it so.
            job.start("env", "--default-signal", *launcher, *words[len(own) :], stdout=stdout, **own)
        if does.startswith("SIG"):
            job.runs_until(lambda: len(list(folder.glob("seen-*"))) == 2)
            for host in job.processes:
                host.send_signal(signal.Signals[does])
        found = {"statuses": job.statuses()}
    if does == "uploads":
        job.until((folder / "uploaded").exists)
    free = () if "master" in lines[0].lower() else ("MASTER_ADDR", "MASTER_PORT")
    for file in folder.glob("seen-*"):
        seen = json.loads(without_random_names(file.read_text()))
        found |= {
            (file.name, key): value for key, value in seen.items() if not key.startswith(DIFFERENT + free)
        }
    for file in (folder / "stdout.log", folder / "output.txt", *folder.glob("logs/**/*.log")):
        said = re.findall(r"(?m)^\S*said .*", file.read_text())
        found[without_random_names(str(file.relative_to(folder)))] = sorted(said)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", LINES)
def test_ranks_see_the_same_under_both_launchers(tmp_path, name):
    job = tmp_path / "job", free_port_pair(), *LINES[name]
    expected = outcome(TORCHRUN, *job)
    assert expected["seen-0-0", "store listens"]
    assert outcome([*FTHSDP, "launch"], *job) == expected


def test_the_guide_names_each_variable_that_differs():
    guide = (ROOT / "docs/unchanged-script.md").read_text()
    assert [name for name in (*DIFFERENT, "MASTER_ADDR") if f"`{name}`" not in guide] == []


FAILING = """
import os
from torch.distributed.elastic.multiprocessing.errors import record

@record
def main():
    raise ValueError(os.environ["WRAPPED"], os.environ["MASTER_ADDR"])

main()
"""


@pytest.mark.slow
def test_both_launchers_follow_python_exec_and_local_addr_and_fill_a_schedulers_error_file(tmp_path):
    (tmp_path / "train.py").write_text(FAILING)
    python, error = tmp_path / "wrapper", tmp_path / "error.json"
    python.write_text(f'#!/bin/sh\nWRAPPED=yes exec {sys.executable} "$@"')
    python.chmod(0o700)
    for launcher in TORCHRUN, [*FTHSDP, "launch"]:
        with Processes(tmp_path, PYTHON_EXEC=str(python), TORCHELASTIC_ERROR_FILE=str(error)) as job:
            job.start(*launcher, "--standalone", "--local-addr=127.0.0.2", "train.py")
            assert job.statuses() == [1], job.output
        assert json.loads(error.read_text())["message"]["message"] == "ValueError: ('yes', '127.0.0.2')"
        error.unlink()
