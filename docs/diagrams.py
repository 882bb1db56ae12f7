"""Updates the parts of the documentation that are made from code: diagrams, tables and the reference.

    python docs/diagrams.py            write them anew into the pages
    python docs/diagrams.py --check    say what is out of date, exit status 1 if anything is
    python docs/diagrams.py --runs     also run the worked examples again and paste what they print

A page holds a *block* between two comments; the first says what belongs there:

    <!-- diagram ftruntime/protocol/run.py:MOVES -->   a state diagram of that table, or of one in ``DRAWN``
    <!-- settings Timeouts -->                         the keys of that part of the configuration
    <!-- scopes -->                                    what a change of each setting does
    <!-- kinds -->                                     every kind of fault, its targets and fields
    <!-- costs -->                                     what each kind of fault may cost
    <!-- tolerances -->                                what the simulator's judge allows beyond that
    <!-- order -->                                     which time-out must be shorter than which
    <!-- api -->, <!-- commands -->, <!-- variables -->  the reference (reference.py, variables.py)
    <!-- jobfile -->                                   every key of a job file (job_file_keys.py)
    <!-- run fthsdp emulate --steps 20 -->             what that command prints (only with ``--runs``)
    <!-- end -->
"""

import argparse
import difflib
import enum
import importlib
import inspect
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

ROOT = Path(__file__).resolve().parent.parent
if str(ROOT) not in sys.path:  # so that the script runs without an installation
    sys.path.insert(0, str(ROOT))

from conformance.crashtest.faults import SUPPORTED  # noqa: E402
from docs import cost_table, job_file_keys, reference, variables  # noqa: E402
from emulator.dry_run.faults import KINDS as REHEARSED  # noqa: E402
from faultinject import KINDS  # noqa: E402
from faultinject.vocabulary import JOB_KINDS  # noqa: E402
from faultinject.vocabulary.base import PLACES  # noqa: E402
from ftruntime.protocol import advance, config, head, recovery, registry, tap  # noqa: E402
from ftruntime.protocol import catch_up_path as way  # noqa: E402

ONSET = ("at", "step", "phase", "point", "cause")  # fields that every fault has
TARGETS = ("rank", "host", "rack", "replica", "building", "link", "groups")
BLOCK = re.compile(
    r"(?P<open><!-- (?P<kind>[a-z]+)(?P<what>[^\n]*?) -->\n)(?P<body>.*?)(?P<close><!-- end -->)", re.DOTALL
)
RULER = re.compile(r"-{3,}(?: {2,}-{3,})+")


class Edge(NamedTuple):
    """One arrow of a diagram. "[*]" stands for the start as ``source``, and for the end as ``target``."""

    source: str
    target: str
    label: str = ""


# -- machines without a table of moves in code: drawn here, from names that must exist ------------


def _status() -> Iterator[Edge]:
    s = head.Status
    ends, stops = _called(advance.advance), _called(recovery.suspend)
    yield Edge("[*]", s.RUNNING.name, _called(registry.genesis))
    yield Edge(s.RUNNING.name, s.RUNNING.name, f"{ends} commits or closes the round")
    yield Edge(s.RUNNING.name, s.RECOVERING.name, f"{ends} closes, and nobody can hold the end")
    yield Edge(s.RECOVERING.name, s.RUNNING.name, f"{_called(recovery.recover)} plans from promises")
    yield Edge(s.RUNNING.name, s.LOST.name, f"{stops} an older head that came back")
    yield Edge(s.RECOVERING.name, s.LOST.name, f"{stops} an older head that came back")
    yield Edge(
        s.LOST.name, s.RECOVERING.name, f"{_called(recovery.rebuild)} from the newest head in the records"
    )


def _fate() -> Iterator[Edge]:
    f = head.Fate
    yield Edge("[*]", f.OPEN.name, "the head of the round is written")
    yield Edge(f.OPEN.name, f.COMMITTED.name, "every rank of one contributor said yes, its CAS was taken")
    yield Edge(f.OPEN.name, f.CLOSED.name, "any leased member, for any reason")


def _holding() -> Iterator[Edge]:
    h = way.Holding
    yield Edge("[*]", h.RECEIVING.name, "Begin")
    yield Edge(h.RECEIVING.name, h.COMPLETE.name, "all ranks have every bucket")
    yield Edge(h.RECEIVING.name, h.BROKEN.name, "a tap broke, or it took too long")


def _learner() -> Iterator[Edge]:
    closed, opened, ended = _named(tap, "CLOSED", "OPEN", "ENDED")
    yield Edge("[*]", closed)
    yield Edge(closed, opened, "TapAck, count 0")
    yield Edge(opened, ended, "the buffer is reused")
    yield Edge(closed, ended, "the buffer is reused")


def _sink() -> Iterator[Edge]:
    receiving, complete, broken = _named(tap, "RECEIVING", "COMPLETE", "BROKEN")
    yield Edge("[*]", receiving)
    yield Edge(receiving, complete, "the last chunk")
    yield Edge(receiving, broken, "a gap, TapEnd, source lost")


DRAWN = {"status": _status, "fate": _fate, "holding": _holding, "learner": _learner, "sink": _sink}


def _called(function: Any) -> str:
    return str(function.__name__)


def _named(module: Any, *names: str) -> tuple[str, ...]:
    """Return ``names``, after checking that the module's docstring still mentions each."""
    missing = [name for name in names if name not in (module.__doc__ or "")]
    assert not missing, f"{module.__name__} no longer speaks of {missing}: draw its diagram anew"
    return names


# -- diagrams ------------------------------------------------------------------------------------


def diagram(what: str) -> str:
    """Return the mermaid state diagram of a name in ``DRAWN``, or of ``file.py:TABLE``."""
    if what in DRAWN:
        return _mermaid(list(DRAWN[what]()))
    path, _, name = what.partition(":")
    module = load(path)
    edges = list(_edges(getattr(module, name), said(module)))
    states = list(type(_first_state(getattr(module, name))))
    leaving = {edge.source for edge in edges}
    ends = [Edge(s.name, "[*]") for s in states if s.name not in leaving]
    return _mermaid([Edge("[*]", states[0].name), *edges, *ends])


def _first_state(table: Mapping[Any, Any]) -> enum.Enum:
    key = next(iter(table))
    state = key[0] if isinstance(key, tuple) else key
    assert isinstance(state, enum.Enum)
    return state


def _edges(table: Mapping[Any, Any], labels: Mapping[tuple[str, str], str]) -> Iterator[Edge]:
    """Yield the moves of a table, in any of the forms that the protocol uses."""
    for key, value in table.items():
        if isinstance(key, tuple):  # (state, cause): next
            yield Edge(key[0].name, value.name, key[1].name)
            continue
        following = [value] if isinstance(value, enum.Enum) else sorted(value)
        for state in following:
            yield Edge(
                key.name,
                state.name,
                labels.get((key.name, state.name)) or labels.get(("any", state.name), ""),
            )


def _mermaid(edges: Iterable[Edge]) -> str:
    lines = ["```mermaid", "stateDiagram-v2"]
    for edge in edges:
        label = re.sub(r"[:;#`]", "", edge.label)
        lines.append(f"    {edge.source} --> {edge.target}" + (f" : {label}" if label else ""))
    return "\n".join([*lines, "```"])


# -- tables of docstrings --------------------------------------------------------------------------


def load(path: str) -> Any:
    """Import the module of a file, whose path is given from the root of the repository."""
    return importlib.import_module(path.removesuffix(".py").replace("/", "."))


def said(module: Any) -> dict[tuple[str, str], str]:
    """Map (state, next state) to the event that the table in the module's docstring gives for that move."""
    found: dict[tuple[str, str], str] = {}
    for block in (inspect.getdoc(module) or "").split("\n\n"):
        for row in _rows(block):
            if "event" in row and "next" in row:
                for state in next(iter(row.values())).split(","):
                    move = state.strip(), row["next"]
                    found[move] = f"{found[move]}, or {row['event']}" if move in found else row["event"]
    return found


def _rows(block: str) -> Iterator[dict[str, str]]:
    """Yield the rows of a ruled table. A line continues a row if its first cell is empty or follows a
    comma."""
    lines = block.splitlines()
    at = next((n for n, line in enumerate(lines) if RULER.search(line)), 0)
    if not at:
        return
    starts = [match.start() for match in re.finditer("-{3,}", lines[at])]
    columns = _cells(lines[at - 1], starts)
    rows: list[list[str]] = []
    for line in lines[at + 1 :]:
        cells = _cells(line, starts)
        if rows and (not cells[0] or rows[-1][0].endswith(",")):
            rows[-1] = [f"{a} {b}".strip() for a, b in zip(rows[-1], cells, strict=True)]
        else:
            rows.append(cells)
    yield from (dict(zip(columns, row, strict=True)) for row in rows)


def _cells(line: str, starts: list[int]) -> list[str]:
    ends = [*starts[1:], len(line) + 1]
    return [line[a:b].strip() for a, b in zip(starts, ends, strict=True)]


# -- settings and fault kinds ------------------------------------------------------------------------


def _first_sentence(kind: Any) -> str:
    return (inspect.getdoc(kind) or "").split("\n\n")[0].replace("\n", " ")


def order_table() -> str:
    """List which timeouts must be shorter than which, as ``config.check`` enforces it."""
    lines = ["| must be less than | | because |", "|---|---|---|"]
    for shorter, factor, longer, why in config.ORDER:
        times = "" if factor == 1 else f"{factor:g} x "
        lines.append(f"| {times}`{shorter}` | `{longer}` | {why} |")
    return "\n".join(lines)


def kinds_table() -> str:
    """Every kind of fault: what it may hit, which other fields it has, who injects it, and what it does."""
    lines = ["| kind | target | fields | runs in | effect |", "|---|---|---|---|---|"]
    commands = {"emulate": KINDS, "run": REHEARSED, "crashtest": SUPPORTED}
    for name, kind in (KINDS | JOB_KINDS).items():
        fields = [field for field in msgspec.structs.fields(kind) if field.name not in ONSET]
        targets = kind.ONE_OF or tuple(field.name for field in fields if field.name in TARGETS)
        others = [f.name + "*" * (not f.required) for f in fields if f.name not in targets]
        effect = reference.plain(_first_sentence(kind).split(". ")[0].rstrip(".:"))
        hit = ", ".join(targets).replace(", ".join(PLACES), "*place*")
        runs_in = ", ".join(command for command, kinds in commands.items() if name in kinds)
        lines.append(f"| `{name}` | {hit} | {', '.join(others)} | {runs_in} | {effect} |")
    return "\n".join(lines)


# -- runs --------------------------------------------------------------------------------------------


def run(command: str) -> str:
    """Run ``command`` in an empty folder and return its output. Files that it names are taken from
    ``docs``."""
    with tempfile.TemporaryDirectory() as folder:
        for file in (ROOT / "docs").glob("*"):
            if file.suffix in (".json", ".txt", ".toml"):
                (Path(folder) / file.name).write_bytes(file.read_bytes())
        shown = []
        for part in command.split(" && "):
            done = subprocess.run(
                [sys.executable, "-m", "fthsdp", *shlex.split(part)[1:]],
                cwd=folder,
                capture_output=True,
                text=True,
                env={**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "100"},
            )
            shown.append(done.stderr + done.stdout)  # progress comes before the result
    lines = [line.rstrip() for line in "".join(shown).splitlines()]
    return "\n".join(["```text", *lines, "```"])


# -- pages -------------------------------------------------------------------------------------------

MAKERS: dict[str, Callable[..., str]] = {
    "diagram": diagram,
    "settings": reference.settings_table,
    "scopes": reference.scopes_table,
    "order": order_table,
    "kinds": kinds_table,
    "costs": cost_table.as_markdown,
    "tolerances": lambda: cost_table.TOLERANCES,
    "jobfile": job_file_keys.page,
    "api": reference.python_interface,
    "commands": reference.commands,
    "variables": reference.variables,
}
# The pages that consist of generated blocks.
APPENDICES = ("api.md", "variables.md", "commands.md", "settings.md", "job-file.md", "fault-kinds.md")


def pages() -> list[Path]:
    """Return every page that may hold generated blocks."""
    folders = ".", "ftruntime/protocol", "emulator/virtual", "emulator/simulator"
    readmes = [ROOT / folder / "README.md" for folder in folders]
    return [*readmes, *sorted((ROOT / "docs").rglob("*.md"))]


def renewed(text: str, runs: bool = False) -> str:
    """Return ``text`` with every block generated again."""

    def make(match: re.Match[str]) -> str:
        kind, what = match["kind"], match["what"].strip()
        if kind == "run":
            body = run(what) if runs else match["body"].rstrip("\n")
        else:
            body = MAKERS[kind](*what.split())
        return f"{match['open']}{body}\n{match['close']}"

    return BLOCK.sub(make, text)


def main() -> int:
    """Write or check every page, and return the exit status."""
    parser = argparse.ArgumentParser(description="The parts of the documentation that are made from code.")
    parser.add_argument("--check", action="store_true", help="change nothing; 1 if a page is out of date")
    parser.add_argument("--runs", action="store_true", help="run the worked examples again, too")
    options = parser.parse_args()
    stale = 0
    for page in pages():
        before = page.read_text(encoding="utf-8")
        after = renewed(before, options.runs)
        if before == after:
            continue
        stale += 1
        if options.check:
            name = str(page.relative_to(ROOT))
            print(
                "\n".join(
                    difflib.unified_diff(before.splitlines(), after.splitlines(), name, "made from code")
                )
            )
        else:
            page.write_text(after, encoding="utf-8")
    mistakes = variables.mistakes()
    for line in mistakes:
        print(line, file=sys.stderr)
    return 1 if mistakes or (options.check and stale) else 0


if __name__ == "__main__":
    sys.exit(main())
