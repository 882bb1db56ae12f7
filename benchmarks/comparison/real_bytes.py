"""Measures what a start, a step, a resume and a recovery cost with a large state, compared with plain torch.

    python -m benchmarks.comparison.real_bytes --torchft-python PATH --write
    python -m benchmarks.comparison.real_bytes --only alone --megabytes 60

It needs two idle cores for about 20 minutes, and SeaweedFS for the part ``storage``. ``--write`` replaces the
tables of the parts that it has run.
"""

import argparse
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.comparison import real_bytes_storage
from benchmarks.comparison.real_bytes_run import RANK, USUAL_STEPS, Cost, Row, medians, running
from benchmarks.pages import machine, markdown, seconds_text, versions, write_measured
from tests.conformance.compared_jobs import lighthouse

ON_THE_PAGE = ("alone", "parts", "replicas", "torchft", "storage")
PARTS = (*ON_THE_PAGE, "recoveries")
RECOVERIES = 10
COMPARED = ["state", "what", "fthsdp", "compared with", "ratio", "ratio of CPU time"]
PART_HEADINGS = ["state", "loop", "first start", "its CPU time", "resume", "its CPU time"]
# Each loop does what the one before it does, and the thing that is named.
ADDITIONS = {
    "plain": "a plain loop, with `dcp.load`",
    "bare": "a Trainer without a warm-up and checkpoints",
    "unsaved": "with the warm-up",
    "named": "and with checkpoints",
    "trainer": "and without a name for the job",
}


def compared(megabytes: int, what: str, ours: Cost, peer: str, theirs: Cost) -> Row:
    ratios = [f"{ours[key] / theirs[key]:.2f}" if theirs.get(key) else "" for key in ("wall", "cpu")]
    times = seconds_text(ours["wall"]), f"{seconds_text(theirs['wall'])}, {peer}"
    return [f"{megabytes} MB", what, *times, *ratios]


def start_and_resume(loop: str, megabytes: int) -> dict[str, Cost]:
    with running() as run:
        run.to_the_end(loop, megabytes)
        found = {"first start": run.first_update(), "step": run.step()}
        run.to_the_end(loop, megabytes)
        return found | {"resume": run.first_update()}


def in_turns(loops: Sequence[str], megabytes: int, runs: int) -> dict[str, dict[str, Cost]]:
    """Return the median costs of each loop. They take turns, so that a slow minute hits all of them."""
    turns = [{loop: start_and_resume(loop, megabytes) for loop in loops} for _ in range(runs)]
    return {
        loop: {what: medians([turn[loop][what] for turn in turns]) for what in turns[0][loop]}
        for loop in loops
    }


def alone(megabytes: int, costs: dict[str, dict[str, Cost]]) -> Iterator[Row]:
    ours, plain = costs["trainer"], costs["plain"]
    for what, cost in ours.items():
        yield compared(megabytes, what, cost, "`dcp.load`" if what == "resume" else "plain loop", plain[what])
    size = megabytes * 1e6
    moved = (
        f"{c['read'] / size:.2f} and {c['written'] / size:.2f}" for c in (ours["resume"], plain["resume"])
    )
    yield [f"{megabytes} MB", "states that a resume reads and writes", *moved, "", ""]
    with running() as run:
        run.to_the_end("memory", megabytes)
        run.to_the_end("memory", megabytes)
        peak = run.events("peak")[-1]["bytes"] / size
    yield [
        f"{megabytes} MB",
        "host memory in a restore, a pause and a save",
        f"{peak:.2f} states",
        "",
        "",
        "",
    ]


def touched_start(loop: str, megabytes: int, earlier: Path | None) -> Cost:
    """Measure a start on memory that has just been used. It resumes from the ``earlier`` folder, if any."""
    with running() as run:
        if earlier is not None:
            (run.folder / "saved").symlink_to(earlier / "saved")
            run.variables["FTHSDP_BEGIN_WITH"] = str(next(earlier.glob("checkpoints-*/*/step-*")))
        run.start(sys.executable, RANK, loop, megabytes, TOUCHES="1")
        run.until_restarted(0, 0)
        return run.first_update()


def parts(megabytes: int, runs: int) -> Iterator[Row]:
    with running() as earlier:
        earlier.to_the_end("plain", megabytes)
        earlier.to_the_end("trainer", megabytes)
        os.sync()
        for loop, addition in ADDITIONS.items():
            row = [f"{megabytes} MB", addition]
            for folder in (None, earlier.folder):
                cost = medians([touched_start(loop, megabytes, folder) for _ in range(runs)])
                row += [seconds_text(cost["wall"]), seconds_text(cost["cpu"])]
            yield row


def recovery(megabytes: int, loop: str, python: str = "") -> dict[str, Cost]:
    """Kill one of two replicas. Return what a step and the recovery cost, and what the survivor loses."""
    with running() as run:
        if loop == "torchft":
            run.patience_s = 90.0
            server, address = lighthouse(python, 1, 1000)
            run.processes.append(server)
            for replica in "01":
                run.start(python, RANK, loop, megabytes, address, REPLICA=replica)
        else:
            run.fthsdp("launch", "--replicas", 2, "--", RANK, loop, megabytes)
        run.until_both_train(USUAL_STEPS + 1)
        step = run.step()
        before = len(run.events("update", replica=0))
        os.kill(run.events("built", replica=1)[0]["pid"], signal.SIGKILL)
        if loop == "torchft":
            run.start(python, RANK, loop, megabytes, address, REPLICA="1")
        run.runs_until(lambda: len(run.events("built", replica=1)) == 2)
        run.until_both_train(2)
        longest = max(
            b["wall"] - a["wall"] for a, b in pairwise(run.events("update", replica=0)[before - 1 :])
        )
        stall = {"wall": max(0.0, longest - step["wall"])}
        return {"step": step, "recovery": run.first_update(1), "the survivor's stall": stall}


def torchft_recovery(megabytes: int, python: str) -> dict[str, Cost]:
    try:
        return recovery(megabytes, "torchft", python) if python else {}
    except AssertionError as output:  # of a wait that has timed out
        print(output, file=sys.stderr)
        return {}


def replicas(megabytes: int, plain: dict[str, Cost]) -> Iterator[Row]:
    ours = recovery(megabytes, "sharded")
    with running() as run:
        for replica in "01":
            run.start(sys.executable, RANK, "hsdp", megabytes, REPLICA=replica)
        assert run.statuses() == [0, 0], run.diagnosis()
        yield compared(megabytes, "step", ours["step"], "HSDP", run.step())
    yield compared(megabytes, "recovery", ours["recovery"], "`dcp.load`", plain["resume"])


def beside_torchft(megabytes: int, torchft: str) -> Iterator[Row]:
    ours = recovery(megabytes, "trainer")
    theirs = torchft_recovery(megabytes, torchft)
    for name, cost in ours.items():
        what = f"{name}, without FSDP"
        lone = [f"{megabytes} MB", what, seconds_text(cost["wall"]), "torchft timed out", "", ""]
        yield compared(megabytes, what, cost, "torchft", theirs[name]) if theirs else lone


def recoveries(name: str, python: str, megabytes: int) -> Row:
    """Kill one of two replicas again and again, each time after two common steps."""
    costs = []
    with running(python) as run:
        run.launch(2, "trainer", megabytes)
        for _ in range(RECOVERIES):
            run.until_both_train(2)
            earlier = run.events("built", replica=1)
            os.kill(earlier[-1]["pid"], signal.SIGKILL)
            run.until_restarted(1, len(earlier))
            costs.append(run.first_update(1))
            print(f"{name}: {costs[-1]}", file=sys.stderr, flush=True)
    times = [cost["wall"] for cost in costs]
    return [name, *map(seconds_text, (median(times), min(times), max(times), medians(costs)["cpu"]))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--torchft-python", metavar="PATH", default="", help="an interpreter that has torchft"
    )
    parser.add_argument("--only", nargs="+", choices=PARTS, default=ON_THE_PAGE)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[60, 600], help="multiples of 60")
    parser.add_argument("--runs", type=int, default=3, help="of one process's start and resume")
    parser.add_argument("--rates", type=int, nargs="+", default=[125, 25], help="of the storage, in MB/s")
    parser.add_argument(
        "--release",
        nargs=2,
        action="append",
        default=[],
        metavar=("NAME", "PATH"),
        help="an interpreter with another fthsdp, for the last two parts",
    )
    parser.add_argument("--write", action="store_true", help="put the tables into real_bytes.md")
    options = parser.parse_args()
    sizes, torchft = options.megabytes, options.torchft_python
    if any(size < 60 or size % 60 for size in sizes):
        parser.error(f"give multiples of 60 MB, not {sizes}")
    if options.runs < 1:
        parser.error(f"give at least one run, not {options.runs}")
    if min(options.rates) < 1:
        parser.error(f"give rates of at least 1 MB/s, not {options.rates}")
    if "torchft" in options.only and not torchft:
        parser.error("the part torchft needs --torchft-python: give it, or name other parts with --only")
    if options.write and (options.release or "recoveries" in options.only):
        parser.error("the page compares no versions: give --release and the part recoveries without --write")
    systems = {"fthsdp": sys.executable, **dict(options.release)}
    where = f"{machine()}. The load average was {os.getloadavg()[0]:.1f} at the start."
    needs_plain = {"alone", "replicas"} & set(options.only)
    loops = ["plain", "trainer"] if "alone" in options.only else ["plain"]
    costs = {size: in_turns(loops, size, options.runs) for size in sizes if needs_plain}
    for part in options.only:
        began_s = time.monotonic()
        if part == "alone":
            table = markdown(COMPARED, [row for size in sizes for row in alone(size, costs[size])])
        elif part == "parts":
            table = markdown(PART_HEADINGS, list(parts(max(sizes), options.runs)))
        elif part == "replicas":
            found = (replicas(size, costs[size]["plain"]) for size in sizes)
            table = markdown(COMPARED, [row for rows in found for row in rows])
        elif part == "torchft":
            table = markdown(COMPARED, list(beside_torchft(max(sizes), torchft)))
            table += f"\n\nThe peer is {versions(torchft, 'torchft-nightly')}."
        elif part == "storage":
            torchft_s = torchft_recovery(max(sizes), torchft).get("recovery", {}).get("wall", 0.0)
            lines = real_bytes_storage.rows(systems, max(sizes), options.rates, torchft_s)
            table = markdown(real_bytes_storage.HEADINGS, list(lines))
        else:
            each = [recoveries(*system, max(sizes)) for system in systems.items()]
            table = markdown(["system", "median", "best", "worst", "median CPU time"], each)
        print(f"{table}\n{part} took {time.monotonic() - began_s:.0f} s\n", flush=True)
        if options.write:
            write_measured(Path(__file__).with_suffix(".md"), f"{table}\n\n{where}", f"measured {part}")


if __name__ == "__main__":
    main()
