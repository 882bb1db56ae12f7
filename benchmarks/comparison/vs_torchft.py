"""Compares fthsdp with torchft in one run: what a fault costs the replicas that survive it.

    python benchmarks/comparison/vs_torchft.py --torchft-python PATH      writes vs_torchft.md
    python benchmarks/comparison/vs_torchft.py --torchft-python PATH --defaults
    python benchmarks/comparison/vs_torchft.py --torchft-python PATH --quick --only stop --json
    python benchmarks/comparison/vs_torchft.py --only fetch               without torchft: our side alone

Three replicas of one rank train in each system, one process a rank: ours with its real driver, store and
launcher, torchft with its Manager and lighthouse. Both have 2 s of patience; ``--defaults`` measures them
with their default time-outs, too, which takes minutes more. A stall is the longest step of a survivor less
its median step. Needs 8 GiB.
"""

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import date
from pathlib import Path
from typing import NoReturn

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

import psutil  # noqa: E402
from rich.console import Console  # noqa: E402
from rich.markdown import Markdown  # noqa: E402

from benchmarks.comparison import cases as c  # noqa: E402
from benchmarks.comparison import quorum as q  # noqa: E402
from benchmarks.comparison.cases import Figure  # noqa: E402
from benchmarks.pages import machine, markdown, seconds_text, versions, write_measured  # noqa: E402
from tests.conformance.compared_jobs import DEFAULT, ENVIRONMENT, Job, Lost, Ours, Shape, TorchFT  # noqa: E402

TUNED = 2.0  # seconds of patience on both sides
SYSTEMS: dict[str, type[Ours] | type[TorchFT]] = {"ours": Ours, "torchft": TorchFT}
Timed = Callable[[c.Make, float, int], c.Stalls]
STALLS: dict[str, tuple[str, Timed, int]] = {
    "stop": ("a rank stops (SIGSTOP) in the all-reduce", c.stop, 1),
    "fetch": ("a joiner fetches 1 GB", lambda m, p, n: c.fetch(m, DEFAULT, n, 1000 * c.MB, 3), 2),
    "die-joining": ("a joiner dies while it joins", c.die_joining, 1),
}
ONCE = "split-vote"
QUORUM, FTAR = "quorum", "ftar"
CLIENTS = (2, 12, 64, 256, 512, 1024)
VOTES = 64  # clients up to which a whole round with all votes is measured


def systems(python: str) -> dict[str, type[Ours] | type[TorchFT]]:
    """Return the systems to measure. ``python`` is an interpreter with torchft, or empty if there is none."""
    return SYSTEMS if python else {"ours": Ours}


def stalls(name: str, options: argparse.Namespace) -> Iterator[Figure]:
    """Measure one case on both systems with short timeouts and, if asked, with their defaults."""
    title, case, trials = STALLS[name]
    for tuned in (True, False) if options.defaults else (True,):
        for system, kind in systems(options.torchft_python).items():
            figure = Figure(title, system, tuned)
            count = trials if tuned and not options.quick else 1
            try:
                make = _maker(kind, options.torchft_python)
                figure.seconds, figure.usual = case(make, TUNED if tuned else DEFAULT, count)
            except Lost as error:
                figure.problem = str(error).splitlines()[0]
            yield figure


def _maker(kind: type[Ours] | type[TorchFT], python: str) -> c.Make:
    def make(shape: Shape) -> Job:
        return kind(shape, python)

    return make


def exactly_once(python: str) -> Iterator[Figure]:
    for system, kind in systems(python).items():
        figure = Figure("two of three fail between all-reduce and vote", system, False)
        try:
            figure.text = c.split_vote(_maker(kind, python))
        except Lost as error:
            figure.problem = str(error).splitlines()[0]
        yield figure


def quiet(limit_s: float) -> None:
    """Wait until others use a fifth of the processors at most, but not for longer than ``limit_s``."""
    end = time.monotonic() + limit_s
    while psutil.cpu_percent(1.0) > 20 and time.monotonic() < end:
        continue


def sums(quick: bool) -> Iterator[Figure]:
    """FTAR beside torch's own all-reduce over gloo, in turns within the same processes."""
    for members in (2, 4):
        quiet(1 if quick else 3)
        command = [sys.executable, str(HERE.parent / "ftar/wire.py"), "--json", "--members", str(members)]
        told = subprocess.run(
            [*command, "--turns", "5" if quick else "15"], capture_output=True, text=True,
            env={**os.environ, **ENVIRONMENT, "PYTHONPATH": str(HERE.parents[1])},
        )  # fmt: skip
        title = f"64 MiB summed by {members} processes (beside it gloo's all-reduce, which torchft uses)"
        for system, way in (("torchft", "gloo"), ("ours", "ftar")):
            figure = Figure(title, system, False)
            if told.returncode:
                figure.problem = (told.stderr.strip().splitlines() or ["no word of it"])[-1]
            else:
                figure.seconds = [json.loads(told.stdout)[way]["median_ms"] / 1e3]
            yield figure


def quorums(python: str, quick: bool) -> Iterator[Figure]:
    for count in CLIENTS[:3] if quick else CLIENTS:
        quiet(1 if quick else 3)
        rounds = 9 if count <= 256 else 5
        title = f"{count:,} clients know of a decision"
        commits, whole = q.ours(count, rounds, VOTES)
        yield Figure(title, "ours", False, commits)
        if whole:
            yield Figure(f"{title}, with a vote of each", "ours", False, whole)
        if not python:
            continue
        figure = Figure(title, "torchft", False)
        try:
            figure.seconds = q.torchft(python, count, rounds)
        except subprocess.SubprocessError as error:
            figure.problem = f"not within 180 s ({type(error).__name__})"
        yield figure


def measured(options: argparse.Namespace) -> Iterator[Figure]:
    python, quick = options.torchft_python, options.quick
    wanted = options.only or [*STALLS, ONCE, FTAR, QUORUM]
    for name in wanted:
        if name in STALLS:
            yield from stalls(name, options)
        elif name == ONCE:
            yield from exactly_once(python)
        elif name == FTAR:
            yield from sums(quick)
        else:
            yield from quorums(python, quick)


def told(figure: Figure | None) -> str:
    """Format a cell: the median and, if there were several trials, the best and the worst."""
    if figure is None:
        return "-"
    if figure.problem or figure.text:
        return figure.problem or figure.text
    spread = " to ".join(seconds_text(x) for x in (min(figure.seconds), max(figure.seconds)))
    cell = seconds_text(figure.median) + (f" ({spread})" if len(figure.seconds) > 1 else "")
    return f"{cell}; without it {seconds_text(figure.usual.spread_s)}" if figure.usual.step_s else cell


def tables(figures: list[Figure]) -> str:
    """Format two Markdown tables, one of stalls and one of the other figures."""
    found = {(f.case, f.system, f.tuned): f for f in figures}
    names = [title for title, _, _ in STALLS.values() if any(f.case == title for f in figures)]
    columns = [(system, tuned) for tuned in (True, False) for system in ("torchft", "ours")]
    parts = []
    if names:
        shown = [c for c in columns if any((name, *c) in found for name in names)]
        heads = [f"{s}, {f'{TUNED:g} s' if tuned else 'defaults'}" for s, tuned in shown]
        lines = [[name, *(told(found.get((name, *column))) for column in shown)] for name in names]
        parts.append(markdown(["survivors' stall while", *heads], lines))
    others = list(dict.fromkeys(f.case for f in figures if f.case not in names))
    if others:
        rows = [
            [title, *(told(found.get((title, s, False))) for s in ("torchft", "ours"))] for title in others
        ]
        parts.append(markdown(["what", "torchft", "ours"], rows))
    return "\n\n".join(parts)


def measured_part(figures: list[Figure], options: argparse.Namespace) -> str:
    """Return the part of vs_torchft.md that a run replaces."""
    words = ["PATH" if word == options.torchft_python else word for word in sys.argv[1:]]
    return "\n\n".join(
        [
            f"{date.today().isoformat()}; {machine()}. "
            f"{versions(options.torchft_python, 'torchft-nightly')}. "
            f"Load average over 15 minutes, at the end: {os.getloadavg()[2]:.1f}. Made by",
            f"```sh\n{shlex.join(['python', 'benchmarks/comparison/vs_torchft.py', *words])}\n```",
            tables(figures),
        ]
    )


def arguments() -> argparse.Namespace:
    """Parse the command line. An interpreter without torchft is refused at once."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = [*STALLS, ONCE, FTAR, QUORUM]
    parser.add_argument("--only", action="append", choices=names, help="may be given again; writes no page")
    parser.add_argument("--torchft-python", metavar="PATH", help="that has torchft")
    parser.add_argument("--defaults", action="store_true", help="also with the default time-outs")
    parser.add_argument("--quick", action="store_true", help="few trials, no waiting; writes no page")
    parser.add_argument("--json", action="store_true", help="one JSON object instead of tables")
    options = parser.parse_args()
    python = options.torchft_python or sys.executable
    probe = [python, "-c", "import torchft"]
    if not shutil.which(python) or subprocess.run(probe, capture_output=True).returncode:
        missing = f"{python} has no torchft: pip install torchft-nightly, or --torchft-python PATH"
        if options.torchft_python:
            parser.error(missing)
        print(f"{missing}; measuring our side alone, and writing no page", file=sys.stderr)
        python = ""
    options.torchft_python = python
    return options


def interrupt(*_: object) -> NoReturn:
    raise KeyboardInterrupt


def main() -> None:
    options = arguments()
    signal.signal(signal.SIGTERM, interrupt)
    console = Console(stderr=True)
    figures: list[Figure] = []
    whole = False
    try:
        for figure in measured(options):
            figures.append(figure)
            how = "" if figure.case not in {t for t, _, _ in STALLS.values()} else f", tuned: {figure.tuned}"
            console.print(
                f"{figure.case}: {figure.system}{how}: {told(figure)}", highlight=False, markup=False
            )
        whole = True
    except KeyboardInterrupt:
        console.print("interrupted: all that ran is ended; this is what was measured until then")
    if options.json:
        print(json.dumps({"machine": machine(), "figures": [asdict(figure) for figure in figures]}))
    else:
        Console().print(Markdown(tables(figures)))
    if not whole:
        sys.exit(130)
    if options.torchft_python and not options.quick and not options.only:
        write_measured(HERE / "vs_torchft.md", measured_part(figures, options))


if __name__ == "__main__":
    main()
