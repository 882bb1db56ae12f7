"""Makes the running loops of a frame end after their present iteration, by a jump as a debugger makes it.

A jump names a line, and Python chooses among the instructions of that line the one with the deepest stack
that fits. In ``x = (``, that would store the loop's iterator. So each jump is checked by its offset.
"""

from __future__ import annotations

import ast
import contextlib
import linecache
from collections.abc import Iterator, Sequence
from functools import cache, partial
from types import FrameType
from typing import Any, NamedTuple


class Break(NamedTuple):
    """A way out of the loop whose header has the lines ``head``.

    target:  the statement to go on with; or the loop itself, which then finds its ``range`` empty; or a
             ``with`` around it, to leave that
    block:   statements at whose beginning the stack is as the target needs it
    """

    head: range
    target: ast.stmt
    block: Sequence[ast.stmt]

    def take(self, frame: FrameType) -> bool:
        """Jump, and return whether it has worked. Only a trace function may call this, at the ``head``."""
        if not any(_enter(frame, statement) for statement in self.block):
            return False
        if self.target.lineno == self.head.start:
            frame.f_globals["range"] = partial(_empty_once, frame.f_globals)
        if self.target.lineno >= self.head.start:
            return _enter(frame, self.target)
        inside = frame.f_lasti  # the call of ``__exit__`` has the line of its ``with``
        return _jump(frame, self.target.lineno) and frame.f_lasti > inside


def breaks_of(frame: FrameType) -> list[Break]:
    """Return a way out of each loop that ``frame`` is in. The last of a function has one only if it is over
    a ``range``, since no line follows it."""
    found: list[Break] = []
    after: tuple[ast.stmt, Sequence[ast.stmt]] | None = None  # what follows the present statement
    for parent, block, index in _path(_parsed(frame.f_code.co_filename), frame.f_lineno):
        statement = block[index]
        if isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef):
            found, after = [], None
        elif isinstance(parent, ast.With):
            after = parent, block
        elif isinstance(parent, ast.Try) and block is not parent.finalbody:
            rest = (parent.orelse if block is parent.body else []) or parent.finalbody
            after = (rest[0], parent.body) if rest else after
        if isinstance(statement, ast.stmt) and block[index + 1 :]:
            after = block[index + 1], block
        if isinstance(statement, ast.For | ast.While) and frame.f_lineno >= statement.body[0].lineno:
            head = range(statement.lineno, statement.body[0].lineno)
            may_restart = _is_over_range(statement) and "range" not in frame.f_globals
            if head and (way := after or ((statement, block) if may_restart else None)):
                found.append(Break(head, *way))
    return found


def _path(parent: ast.AST, line: int) -> Iterator[tuple[ast.AST, list[Any], int]]:
    """Yield the nodes that hold ``line`` from the outermost on, each as its parent, block and index."""
    for field in ("body", "handlers", "orelse", "finalbody", "cases"):
        block = getattr(parent, field, [])
        for index, node in enumerate(block):
            first, last = (node.pattern, node.body[-1]) if field == "cases" else (node, node)
            if first.lineno <= line <= last.end_lineno:
                yield parent, block, index
                yield from _path(node, line)


def _enter(frame: FrameType, statement: ast.stmt) -> bool:
    """Jump to the first instruction of ``statement``, and return whether the frame is there."""
    first = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
    lines = range(first, (statement.end_lineno or first) + 1)
    own = (
        (offset, line) for offset, _, line in frame.f_code.co_lines() if line is not None and line in lines
    )
    offset, line = next(own, (0, 0))
    return bool(line) and _jump(frame, line) and frame.f_lasti == offset


def _jump(frame: FrameType, line: int) -> bool:
    with contextlib.suppress(ValueError):
        frame.f_lineno = line  # type: ignore[misc]
        return True
    return False


def _is_over_range(loop: ast.For | ast.While) -> bool:
    nodes = ast.walk(loop.iter) if isinstance(loop, ast.For) else ()
    return sum(isinstance(node, ast.Name) and node.id == "range" for node in nodes) == 1


def _empty_once(names: dict[str, Any], *arguments: object) -> range:
    del names["range"]
    return range(0)


@cache
def _parsed(file: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # it has been edited since the start
        return ast.Module([], [])
