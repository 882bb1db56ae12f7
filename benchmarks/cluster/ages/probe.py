"""Measures a job from inside one rank, and kills or stops it at the steps that ``orders.txt`` names."""

import contextlib
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import psutil

WINDOW = 40  # steps over which a step's cost is averaged
data_reads = 0
_steps = 0
_window: dict[str, float] = {}
_orders: dict[str, Any] = {}
_is_stopping = False


def count_read() -> None:
    """Count one sample that is read, or one epoch that is listed."""
    global data_reads
    data_reads += 1


def step(number: int) -> None:
    """Call this at the top of each step."""
    global _steps, _is_stopping
    if os.environ.get("FTHSDP_REPLICA", "0") != "0":
        return
    if _is_stopping:
        time.sleep(0.05)  # or the job would race ahead of its signal
        return
    _steps += 1
    if _steps == 1:
        _orders.update(json.loads(Path("orders.txt").read_text()))
    elif _steps == 2:
        _note("start", data_reads=data_reads, **_usage())
    age = _orders["age"]
    if age and number == age - 1 - WINDOW:
        _window.update(_usage(), log_bytes=_log_bytes())
    elif age and number == age - 1 and _window:
        _note("window", before=_window, log_bytes=_log_bytes(), **_usage())
    elif number in _orders["kills"] and _steps > 2 and not (marker := Path(f"killed-{number}")).exists():
        while number > age and _orders["saves"] and _saved_step() < age:
            time.sleep(0.02)
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif _steps >= 2 and number >= _orders["stop"]:
        _is_stopping = True
        os.kill(_launcher().pid, signal.SIGTERM)


def _saved_step() -> int:
    seals = (
        seal for top in ("run/checkpoints", "saved") for seal in Path(top).glob("*/step-*/recorded.json")
    )
    return max((int(seal.parent.name.split("-")[1]) for seal in seals), default=0)


def _launcher() -> psutil.Process:
    return psutil.Process(int(Path("launcher.pid").read_text()))


def _usage() -> dict[str, dict[str, float]]:
    launcher = _launcher()
    pids = {"rank": os.getpid(), "launcher": launcher.pid}
    seconds = {"rank": time.process_time()}  # before the search for the store
    for child in launcher.children():
        with contextlib.suppress(psutil.Error):
            if "ftruntime.stores.serve" in child.cmdline():
                pids["store"] = child.pid
    usage = {}
    for name, pid in pids.items():
        usage[name] = {
            "seconds": seconds.get(name) or time.clock_gettime(~pid << 3 | 2),  # Linux's CPU clock of ``pid``
            "peak_bytes": 1024 * _field(f"/proc/{pid}/status", "VmHWM:"),
            "reads": _field(f"/proc/{pid}/io", "syscr:"),
        }
    return usage


def _field(file: str, name: str) -> int:
    return int(Path(file).read_text().partition(name)[2].split()[0])


def _log_bytes() -> int:
    """Return the size of this rank's journals."""
    return sum(file.stat().st_size for file in Path("run/journals").glob("0-0-*.log*"))


def _note(kind: str, **fields: object) -> None:
    with open("measured.jsonl", "a", encoding="utf-8") as file:
        print(json.dumps({"kind": kind, **fields}), file=file)
