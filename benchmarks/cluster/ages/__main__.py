"""Measures jobs at one age and at ten times that age, to find the costs that grow with it.

    python -m benchmarks.cluster.ages                 all rows, about seven minutes of CPU time
    python -m benchmarks.cluster.ages map restarts    only these

Times are CPU seconds, so the machine need not be idle. Launchers and ranks are forks of a process that has
imported torch. ``--results FILE`` collects the rows of several runs, and ``--write`` puts them into the page.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.pages import markdown, write_measured
from ftruntime.protocol.head import successor
from ftruntime.protocol.store import Cas
from ftruntime.stores.durable import DurableRegister
from tests.forked_commands import ForkedCommands
from tests.processes import Processes

from .probe import WINDOW

HERE = Path(__file__).parent
FACTOR = 10
MOST_GROWTH = 1.5
THREE = ("--replicas=3",)
ONE = ("--replicas=1",)
COMMAND = """
import atexit, sys, time
from fthsdp.cli import main
peak = lambda: open("/proc/self/status").read().partition("VmHWM:")[2].split()[0]
atexit.register(lambda: print(time.process_time(), peak(), file=sys.stderr))
main([sys.argv[1], "run"])
"""
Measured = dict[str, float]


class Row(NamedTuple):
    """A job, and what it has been through when it is young.

    heads, logged:  appended to the store's log, and to that of Hugging Face, in place of so many more steps
    """

    title: str
    script: tuple[str, ...] = ("trainer.py", "map", "50", "0")
    options: tuple[str, ...] = ONE
    steps: int = 100
    heads: int = 0
    logged: int = 0
    restarts: int = 0
    launches: int = 0
    loses_folder: bool = False
    is_checked: bool = False


def of_data(kind: str, title: str) -> tuple[str, Row]:
    return kind, Row(title, ("trainer.py", kind, "50", "0"))


ROWS = {
    "steps": Row("100 steps of 3 replicas", options=THREE, is_checked=True),
    "log": Row("5,000 steps in the store's log", options=THREE, steps=50, heads=5000),
    "history": Row("the same with `--history`", options=(*THREE, "--history"), steps=50, heads=5000),
    "restarts": Row("4 restarts in 3 replicas", options=(*THREE, "--tries=100"), steps=60, restarts=3),
    "launches": Row("3 launches", steps=50, launches=2),
    "pods": Row(
        "3 launches with empty folders",
        options=(*ONE, "--checkpoints=saved"),
        steps=50,
        launches=2,
        loses_folder=True,
    ),
    "checkpoints": Row("50 checkpoints", ("trainer.py", "map", "1", "0"), steps=50),
    "milestones": Row("50 milestones", ("trainer.py", "map", "1", "1"), steps=50),
    **dict(
        [
            of_data("map", "50 epochs of a map-style dataset"),
            of_data("tokens", "`TokenFile`"),
            of_data("mixture", "`Mixture`"),
            of_data("drawn", "`RandomBatches`"),
            of_data("bytes", "a source of bytes"),
            of_data("sampler", "a sampler with `set_epoch`"),
            of_data("carrying-sampler", "a sampler that carries state"),
            of_data("stream", "a stream with `state_dict`"),
            of_data("stream-epochs", "a stream with `set_epoch`"),
            of_data("sharded", "`Sharded`"),
            of_data("stateless-stream", "an endless stream without state"),
            of_data("changing-stream", "a stream that counts its passes"),
        ]
    ),
    "huggingface": Row("Hugging Face", ("with_huggingface.py",)),
    "huggingface-log": Row("the same, 5,000 logged steps", ("with_huggingface.py",), steps=50, logged=5000),
    "resume": Row("`--resume`, 50 saves", ("unchanged.py",), ("--nproc-per-node=1", "--resume={file}")),
}
# For each table: the heading of each column, its key, and the unit.
TABLES = (
    (
        ("step, ms", "step_s", 1e-3),
        ("restart, s", "restart_s", 1),
        ("relaunch, s", "relaunch_s", 1),
        ("`status`, s", "status_s", 1),
        ("`check`, s", "check_s", 1),
    ),
    tuple((f"{kind}, MB", f"{kind}_bytes", 1e6) for kind in ("rank", "launcher", "store", "status", "check")),
    (
        ("data read by a restart", "data_reads", 1),
        ("read calls of a relaunch", "relaunch_reads", 1),
        ("journal, bytes a step", "journal_bytes", 1),
        ("disk, MB", "disk_bytes", 1e6),
        ("files", "files", 1),
    ),
)


class AgedJob:
    """Ages the job of ``row`` in the folder of ``processes``, and measures it."""

    def __init__(self, row: Row, processes: Processes, forks: ForkedCommands) -> None:
        self._row, self._processes, self._forks = row, processes, forks
        self._folder: Path = processes.folder
        self._age = 0
        for name in (row.script[0], "probe.py"):
            shutil.copy(HERE / name, self._folder)

    def measure(self, age: int) -> Measured:
        """Bring the job to ``age`` times its row's numbers, and measure it there."""
        row, more = self._row, age - self._age
        steps, before = row.steps * age, row.steps * self._age
        # The launch that is measured counts too, and so does the relaunch of the last measurement.
        launches = more * (row.launches + 1) - 1 - bool(self._age) if row.launches else 0
        for _ in range(launches or bool(row.heads or row.logged)):  # only a log that exists can be lengthened
            self._launch()
        if row.heads:
            self._lengthen_log(more * row.heads)
        if row.logged:
            self._lengthen_history(self._age * row.logged, age * row.logged)
        first = before + 30 if self._age else 2  # beyond the steps of the last measurement
        restarts = more * (row.restarts + 1) - 1 if row.restarts else 0
        kills = [first + (steps - WINDOW - 3 - first) * number // restarts for number in range(restarts)]
        events = self._launch(steps, [*kills, steps + 10], stop=steps + 15)
        assert sum(event["kind"] == "start" for event in events) >= restarts + 2, "a kill was missed"
        restart = events[-1]
        window = next(event for event in events if event["kind"] == "window")
        files = [file for file in self._folder.rglob("*") if file.is_file() and not _is_ours(file)]
        found = {"files": len(files), "disk_bytes": sum(file.stat().st_size for file in files)}
        found |= self._command("status") | (self._command("check") if row.is_checked else {})
        (relaunch,) = self._launch()
        self._age = age
        kinds = [kind for kind in ("rank", "launcher", "store") if kind in relaunch]
        for kind in kinds:
            found[f"{kind}_bytes"] = max(one[kind]["peak_bytes"] for one in (window, restart, relaunch))
        return found | {
            "step_s": sum(window[kind]["seconds"] - window["before"][kind]["seconds"] for kind in kinds)
            / WINDOW,
            "journal_bytes": (window["log_bytes"] - window["before"]["log_bytes"]) / WINDOW,
            "restart_s": restart["rank"]["seconds"],
            "data_reads": restart["data_reads"],
            "relaunch_s": sum(relaunch[kind]["seconds"] for kind in kinds),
            "relaunch_reads": sum(relaunch[kind]["reads"] for kind in kinds),
        }

    def _launch(self, age: int = 0, kills: Sequence[int] = (), stop: int = 0) -> list[dict[str, Any]]:
        """Launch the job until the probe has stopped it, and return what that has measured."""
        row, folder = self._row, self._folder
        if row.loses_folder:
            shutil.rmtree(folder / "run", ignore_errors=True)
        saves = row.script[0] != "unchanged.py" and row.options[:1] != THREE  # then a restart reads that
        orders = {"age": age, "kills": kills, "stop": stop, "saves": saves}
        (folder / "orders.txt").write_text(json.dumps(orders))
        (measured := folder / "measured.jsonl").write_text("")
        modules = ("transformers.trainer",) if "huggingface" in row.script[0] else ()
        with self._forks.in_place_of_popen(modules):
            launcher = self._processes.fthsdp("launch", "--rest=0", *row.options, "--", *row.script)
        (folder / "launcher.pid").write_text(str(launcher.pid))
        self._processes.exit_status(launcher)
        events = [json.loads(line) for line in measured.read_text().splitlines()]
        assert events and events[-1]["kind"] == "start", self._processes.diagnosis()
        return events

    def _lengthen_log(self, heads: int) -> None:
        with contextlib.closing(DurableRegister(self._folder / "run" / "store")) as store:
            for number in range(heads):
                head = store.register.head
                assert head is not None
                store.execute(Cas(*head.order, successor(head)), 0.0)
                if number % 50 == 49:
                    store.commit()
                    store.take_changes()

    def _lengthen_history(self, first: int, end: int) -> None:
        """Repeat a logged entry, under keys that tell the copies apart."""
        file = max(self._folder.glob("output/_logs/*/*.jsonl"), key=lambda file: file.stat().st_size)
        line = json.loads(file.read_text().partition("\n")[0])
        copies = (line | {"key": [*line["key"][:2], 1 + number]} for number in range(first, end))
        with file.open("a") as out:
            out.writelines(json.dumps(copy) + "\n" for copy in copies)

    def _command(self, name: str) -> Measured:
        command, variables = [sys.executable, "-c", COMMAND, name], self._processes.variables
        done = subprocess.run(command, cwd=self._folder, env=variables, capture_output=True, text=True)
        assert "step" in done.stdout, done.stderr
        seconds, peak_kib = map(float, done.stderr.split()[-2:])
        return {f"{name}_s": seconds, f"{name}_bytes": 1024 * peak_kib}


def _is_ours(file: Path) -> bool:
    return file.name in ("output.txt", "measured.jsonl") or file.name.startswith("killed-")


def measure(name: str, forks: ForkedCommands) -> list[Measured]:
    with tempfile.TemporaryDirectory() as folder, Processes(Path(folder)) as processes:
        job = AgedJob(ROWS[name], processes, forks)
        return [job.measure(1), job.measure(FACTOR)]


def cell(young: Measured, old: Measured, key: str, unit: float) -> str:
    if key not in young:
        return ""
    text = " → ".join(
        f"{value:,.0f}" if (value := one[key] / unit) >= 10 else f"{value:.2g}" for one in (young, old)
    )
    return f"**{text}**" if old[key] > MOST_GROWTH * young[key] else text


def tables(results: dict[str, list[Measured]]) -> str:
    names = [name for name in ROWS if name in results]
    return "\n\n".join(
        markdown(
            ["young job", *(column[0] for column in columns)],
            [
                [
                    ROWS[name].title,
                    *(cell(results[name][0], results[name][1], *column[1:]) for column in columns),
                ]
                for name in names
            ],
        )
        for columns in TABLES
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rows", nargs="*", help=", ".join(ROWS))
    parser.add_argument("--results", type=Path, help="a JSON file; without rows, only its gaps are measured")
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"there is no row {min(unknown)}: choose from {', '.join(ROWS)}")
    results = json.loads(options.results.read_text()) if options.results and options.results.exists() else {}
    names = options.rows or [name for name in ROWS if name not in results]
    if options.write and set(ROWS) - {*results, *names}:
        parser.error("--write needs all rows: name none")
    os.environ |= {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    with contextlib.closing(ForkedCommands(dict(os.environ))) as forks:
        for number, name in enumerate(names, 1):
            print(f"{name}, row {number} of {len(names)}", file=sys.stderr)
            results[name] = measure(name, forks)
            if options.results:
                options.results.write_text(json.dumps(results))
    print(tables(results))
    if options.write:
        write_measured(HERE / "README.md", tables(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
