"""Measures how much of the runtime the crash test's campaign executes, and prints a table.

    python benchmarks/crashtest/campaign_coverage.py --recipes 60 --cases 4

The arguments go to the campaign. Most of its processes are killed, so a coverage tool that writes at exit
would miss them. Here each process appends a line to one file as soon as it first executes it. With
``--lines FILE`` the file is kept, and several campaigns add up. ``--missed`` lists unused functions.
"""

from __future__ import annotations

import argparse
import inspect
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import CodeType

import ftruntime

RUNTIME = Path(ftruntime.__file__).parent
FOLDERS = ("driver", "train", "launch", "stores")
# It becomes the sitecustomize module of every process.
TRACER = """
import os, sys, threading

log = os.open({file!r}, os.O_WRONLY | os.O_APPEND)
seen = set()

def line(frame, event, argument):
    place = frame.f_code.co_filename, frame.f_lineno
    if place not in seen:
        seen.add(place)
        os.write(log, ("%s:%s\\n" % place).encode())
    return line

def call(frame, event, argument):
    return line if frame.f_code.co_filename.startswith({folders!r}) else None

sys.settrace(call)
threading.settrace(call)
"""


def functions(code: CodeType) -> Iterator[CodeType]:
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            if inner.co_flags & inspect.CO_OPTIMIZED and not inner.co_name.startswith("<"):
                yield inner
            yield from functions(inner)


def bodies(folder: str) -> Iterator[tuple[str, set[str]]]:
    """Yield each function that has statements, with its lines as ``file:number``."""
    for file in sorted((RUNTIME / folder).rglob("*.py")):
        for code in functions(compile(file.read_text(), str(file), "exec")):
            numbers = {number for _, _, number in code.co_lines() if number} - {code.co_firstlineno}
            if code.co_consts[:1] != (None,) and len(list(code.co_positions())) <= 3:
                continue  # only a docstring, as in a Protocol
            if numbers:
                yield f"{file.relative_to(RUNTIME)}:{code.co_qualname}", {f"{file}:{n}" for n in numbers}


def run_campaign(arguments: list[str], file: Path) -> int:
    """Run the campaign with the tracer in all its processes, and return its exit status."""
    folders = tuple(f"{RUNTIME / folder}/" for folder in FOLDERS)
    with tempfile.TemporaryDirectory() as site, tempfile.NamedTemporaryFile(dir="/dev/shm") as log:
        # A tested job may write to /dev, and to little else.
        Path(site, "sitecustomize.py").write_text(TRACER.format(file=log.name, folders=folders))
        path = os.pathsep.join(filter(None, [site, os.environ.get("PYTHONPATH")]))
        command = [sys.executable, "-m", "fthsdp.crashtest.campaign", *arguments]
        status = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=False).returncode
        with file.open("a") as lines:
            lines.writelines(set(Path(log.name).read_text().splitlines(keepends=True)))
    return status


def print_table(executed: set[str], missed: bool) -> None:
    print("| folder | lines in function bodies | executed | functions | entered |\n|---|---|---|---|---|")
    found = {folder: list(bodies(folder)) for folder in FOLDERS}
    found["all four"] = [body for each in found.values() for body in each]
    for folder, each in found.items():
        lines = set().union(*(body for _, body in each))
        entered = sum(bool(body & executed) for _, body in each)
        share = len(lines & executed) / len(lines)
        print(f"| {folder} | {len(lines):,} | {share:.1%} | {len(each):,} | {entered / len(each):.1%} |")
    for name, body in found["all four"] if missed else ():
        if not body & executed:
            print(name, len(body))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lines", type=Path)
    parser.add_argument("--missed", action="store_true")
    options, arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as folder:
        file = options.lines or Path(folder, "lines")
        status = run_campaign(arguments, file) if arguments or not options.lines else 0
        print_table(set(file.read_text().splitlines()), options.missed)
    return status


if __name__ == "__main__":
    sys.exit(main())
