"""Tests that the processes of a pool end with their parent, however it ends."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

POOL = """
import time
from emulator.virtual.pool import process_pool

if __name__ == "__main__":
    with process_pool(1) as pool:
        pool.submit(time.sleep, 0).result()
        pool.submit(time.sleep, 600)
        print("up", flush=True)
        time.sleep(600)
"""


@pytest.mark.parametrize("end", ["terminate", "kill"])
def test_a_pool_whose_parent_was_killed_ends(tmp_path, end):
    (tmp_path / "pool.py").write_text(POOL)
    parent = subprocess.Popen([sys.executable, tmp_path / "pool.py"], stdout=subprocess.PIPE, text=True)
    assert parent.stdout.readline() == "up\n"
    children = psutil.Process(parent.pid).children(recursive=True)
    getattr(parent, end)()
    parent.wait()
    _, alive = psutil.wait_procs(children, timeout=60)
    assert children and not alive


def test_pool_processes_leave_ctrl_c_to_their_parent(tmp_path):
    (tmp_path / "pool.py").write_text(POOL)
    parent = subprocess.Popen([sys.executable, tmp_path / "pool.py"], stdout=subprocess.PIPE, text=True)
    assert parent.stdout.readline() == "up\n"
    workers = [c for c in psutil.Process(parent.pid).children() if "spawn_main" in " ".join(c.cmdline())]
    statuses = [Path(f"/proc/{worker.pid}/status").read_text() for worker in workers]
    parent.kill()
    ignored = [int(re.search(r"SigIgn:\s*(\w+)", status)[1], 16) for status in statuses]
    assert ignored and all(mask & 1 << signal.SIGINT - 1 for mask in ignored)
