"""Rehearses unchanged public programs, and prints the table of ``public_programs.md``.

    python -m benchmarks.rehearsal.public_programs CLONES RESULTS [NAME ...]

``CLONES`` is as in ``checkouts.py``. The folder ``RESULTS`` gets the output and the summary of each program.
Without names, the programs that have no summary there are run.
"""

import json
import shlex
import sys
import tempfile
import tomllib
from pathlib import Path

import msgspec

from benchmarks.rehearsal.checkouts import check_out, rehearse


class Program(msgspec.Struct, forbid_unknown_fields=True):
    """A command, the folder of a checkout in which it runs, and the options of ``fthsdp run``."""

    checkout: str
    command: str
    folder: str = "."
    options: str = "h100"
    variables: dict[str, str] = {}


def run(program: Program, clones: Path, summary: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        check_out(clones, program.checkout, Path(folder))
        options = ["--json", str(summary), "--mock-gpu", *program.options.split()]
        arguments = [*options, "--", *shlex.split(program.command)]
        status = rehearse(
            arguments, Path(folder, program.folder), summary.with_suffix(".log"), program.variables
        )
    print(f"{summary.stem}: exit status {status}", file=sys.stderr)


def row(name: str, program: Program, summary: Path) -> str:
    found = json.loads(summary.read_bytes())
    peak_bytes = found["memory"]["allocated_bytes"] if found["memory"] else 0
    result = "runs" if peak_bytes else "**uses no GPU**"
    if found["exit_status"]:
        result = "**fails**"
    source = program.checkout.split()[0]
    return f"| {name} | {source} | `{program.options}` | `{' '.join(program.command.split())}` | {result} |"


def main() -> None:
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    clones, results = (Path(word).absolute() for word in sys.argv[1:3])
    results.mkdir(exist_ok=True)
    listed = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    programs = msgspec.convert(listed, dict[str, Program])
    summaries = {name: results / f"{name}.json" for name in programs}
    for name in sys.argv[3:] or [name for name in programs if not summaries[name].exists()]:
        run(programs[name], clones, summaries[name])
    print("| program | source | `--mock-gpu` | command | result |\n|---|---|---|---|---|")
    for name, program in programs.items():
        if summaries[name].exists():
            print(row(name, program, summaries[name]))


if __name__ == "__main__":
    main()
