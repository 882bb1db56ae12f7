"""Measures how much of the runtime the crash test's campaign executes, and prints a table.

    python benchmarks/crashtest/campaign_coverage.py --recipes 60 --cases 4

The arguments go to the campaign. Most of its processes are forked and killed, so a coverage tool that writes
at exit would miss them. Here each statement of a function sets its own byte in memory that all processes
share, which hardly slows them. With ``--lines FILE`` the executed lines are kept, and campaigns on one
version of the source add up. ``--missed`` lists the functions with statements that were not executed.

The campaign has no CUDA driver. ``--stand-in .venv-cuda/bin/python`` also runs ``tests/cuda`` on the
stand-in for it, and a separate column counts their statements too.
"""

from __future__ import annotations

import argparse
import ast
import marshal
import os
import signal
import subprocess
import sys
import tempfile
import zipfile
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import ftruntime

RUNTIME = Path(ftruntime.__file__).parent
FOLDERS = ("driver", "train", "launch", "stores", "ftar")
# It becomes the sitecustomize module of every process, and makes it import the marked code.
SITE = """
import builtins, importlib.machinery, marshal, mmap, os

with open({marks!r}, "r+b") as file:
    builtins._EXECUTED = mmap.mmap(file.fileno(), 0)
loader = importlib.machinery.SourceFileLoader
unmarked = loader.get_code

def get_code(self, name):
    marked = os.path.join({site!r}, self.path.replace(os.sep, "%"))
    if not os.path.exists(marked):
        return unmarked(self, name)
    with open(marked, "rb") as file:
        return marshal.load(file)

loader.get_code = get_code
"""


class Statement(NamedTuple):
    file: str  # below ftruntime
    line: int
    function: str


class Marker(ast.NodeTransformer):
    """Puts ``_EXECUTED[n] = 1`` before each statement of a function, and lists it as ``statements[n]``."""

    def __init__(self, file: str, statements: list[Statement]) -> None:
        self._file = file
        self._statements = statements
        self._function = ""

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        outer = self._function
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            self._function = outer or f"{node.name}:{node.lineno}"
        self.generic_visit(node)
        self._function = outer
        is_constant = isinstance(node, ast.Expr) and isinstance(
            node.value, ast.Constant
        )  # a docstring, or ...
        if not (outer and isinstance(node, ast.stmt)) or is_constant:
            return node
        mark = ast.parse(f"_EXECUTED[{len(self._statements)}] = 1").body[0]
        self._statements.append(Statement(self._file, node.lineno, outer))
        for part in ast.walk(mark):
            ast.copy_location(part, node)
        return [mark, node]


def mark_runtime(site: Path) -> list[Statement]:
    """Write the marked code of each module into ``site``, and return the statements."""
    statements: list[Statement] = []
    for file in (file for folder in FOLDERS for file in sorted((RUNTIME / folder).rglob("*.py"))):
        tree = ast.parse(file.read_text())
        Marker(str(file.relative_to(RUNTIME)), statements).visit(tree)
        code = compile(tree, str(file), "exec", dont_inherit=True)
        (site / str(file).replace(os.sep, "%")).write_bytes(marshal.dumps(code))
    return statements


def run_marked(command: list[str], site: Path, statements: list[Statement]) -> tuple[int, set[str]]:
    """Run ``command`` on the marked code. Returns its exit status, and the lines that it has executed."""
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as marks:  # a tested job may write to little else
        marks.truncate(len(statements))
        # In an archive, because a launcher that sees this file on the path starts no warm process.
        with zipfile.ZipFile(site / "site.zip", "w") as archive:
            archive.writestr("sitecustomize.py", SITE.format(marks=marks.name, site=str(site)))
        path = os.pathsep.join(filter(None, [str(site / "site.zip"), os.environ.get("PYTHONPATH")]))
        with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": path}) as campaign:
            for number in (signal.SIGINT, signal.SIGTERM):  # the campaign ends, and the table follows
                signal.signal(number, lambda *_: None)
        executed = zip(statements, marks.read(), strict=True)
        return campaign.returncode, {f"{each.file}:{each.line}" for each, mark in executed if mark}


def print_table(statements: list[Statement], executed: set[str], on_stand_in: set[str], missed: bool) -> None:
    functions: dict[tuple[str, str], list[bool]] = defaultdict(list)
    for each in statements:
        functions[each.file, each.function].append(f"{each.file}:{each.line}" in executed)
    print("| folder | statements in functions | executed | functions | entered | executed, with tests/cuda |")
    print("|---|---|---|---|---|---|")
    added = on_stand_in - executed
    for folder in FOLDERS:
        own = [marks for (file, _), marks in functions.items() if file.startswith(f"{folder}/")]
        count = sum(map(len, own))
        share = sum(map(sum, own)) / count
        more = sum(
            each.file.startswith(f"{folder}/") and f"{each.file}:{each.line}" in added for each in statements
        )
        both = f"{share + more / count:.1%}" if on_stand_in else "not run"
        entered = sum(map(any, own)) / len(own)
        print(f"| {folder} | {count:,} | {share:.1%} | {len(own):,} | {entered:.1%} | {both} |")
    for (file, function), marks in functions.items() if missed else ():
        if not all(marks):
            print(f"{file}:{function}: {marks.count(False)} of {len(marks)}")


def added_up(executed: set[str], file: Path) -> set[str]:
    """Add ``executed`` to the lines that ``file`` keeps, and return all of them."""
    executed = executed | set(file.read_text().split() if file.exists() else ())
    file.write_text("\n".join(sorted(executed)))
    return executed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lines", type=Path)
    parser.add_argument("--missed", action="store_true")
    parser.add_argument("--stand-in", metavar="PYTHON")
    options, arguments = parser.parse_known_args()
    status = 0
    executed = set[str]()
    on_stand_in = set[str]()
    with tempfile.TemporaryDirectory() as site:
        statements = mark_runtime(Path(site))
        if arguments or not options.lines:
            campaign = [sys.executable, "-m", "tests.campaign", *arguments]
            status, executed = run_marked(campaign, Path(site), statements)
        if options.stand_in:
            tests = [options.stand_in, "-m", "pytest", "-q", str(RUNTIME.parent / "tests/cuda")]
            failed, on_stand_in = run_marked(tests, Path(site), statements)
            status = status or failed
    if options.lines:
        executed = added_up(executed, options.lines)
        on_stand_in = added_up(on_stand_in, Path(f"{options.lines}.stand-in"))
    print_table(statements, executed, on_stand_in, options.missed)
    return status


if __name__ == "__main__":
    sys.exit(main())
