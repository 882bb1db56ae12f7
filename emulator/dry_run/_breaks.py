"""Makes the running loops of a frame end after their present iteration, by a jump as a debugger makes it.

A jump names a line, and Python chooses among the instructions of that line the one with the deepest stack
that fits. In ``x = (``, that would store the loop's iterator. So each jump is checked by its offset.
"""

import ast
import contextlib
import linecache
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from types import FrameType
from typing import Any, NamedTuple


class Break(NamedTuple):
    """A way out of the loop whose header has the lines ``head``.

    target:  the statement to go on with; or the loop itself, which then begins again and finds nothing to
             do; or a ``with`` around it, to leave that
    block:   statements at whose beginning the stack is as the target needs it
    """

    head: range
    target: ast.stmt
    block: Sequence[ast.stmt]

    def take(self, frame: FrameType) -> bool:
        """Jump, and return whether it has worked. Only a trace function may call this, at the ``head``."""
        if not any(_enter(frame, statement) for statement in self.block):
            return False
        if isinstance(self.target, ast.For | ast.While) and self.target.lineno == self.head.start:
            _empty(frame, _deciding_name(self.target))
        if self.target.lineno >= self.head.start:
            return _enter(frame, self.target)
        inside = frame.f_lasti  # the call of ``__exit__`` has the line of its ``with``
        return _jump(frame, self.target.lineno) and frame.f_lasti > inside


def breaks_of(frame: FrameType) -> list[Break]:
    """Return a way out of each loop that ``frame`` is in, if it has one."""
    found: list[Break] = []
    after: tuple[ast.stmt, Sequence[ast.stmt]] | None = None  # what follows the present statement
    is_trapped = False  # in an outer loop that has no way out
    for parent, block, index in _path(_parsed(frame.f_code.co_filename), frame.f_lineno):
        statement = block[index]
        if isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef):
            found, after, is_trapped = [], None, False
        elif isinstance(parent, ast.With):
            after = parent, block
        elif isinstance(parent, ast.Try) and block is not parent.finalbody:
            rest = (parent.orelse if block is parent.body else []) or parent.finalbody
            after = (rest[0], parent.body) if rest else after
        if isinstance(statement, ast.stmt) and block[index + 1 :]:
            after = block[index + 1], block
        if isinstance(statement, ast.For | ast.While) and frame.f_lineno >= statement.body[0].lineno:
            is_one_line = statement.lineno == statement.end_lineno
            head = range(statement.lineno, statement.body[0].lineno + is_one_line)
            if head and (way := after or _way_out_of_last(frame, statement, block, is_trapped)):
                found.append(Break(head, *way))
            else:
                is_trapped = True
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


def _way_out_of_last(
    frame: FrameType, loop: ast.For | ast.While, block: Sequence[ast.stmt], is_trapped: bool
) -> tuple[ast.stmt, Sequence[ast.stmt]] | None:
    """No line follows the last loop of a function, so it can only end by its own header or its own exit.
    If it ``is_trapped`` in another, that would begin it again for ever, so only a ``return`` helps."""
    name, code = _deciding_name(loop), frame.f_code
    if name and name not in (*code.co_cellvars, *code.co_freevars) and not (loop.orelse or is_trapped):
        return loop, block
    exits = [each for each in _exits(loop.body) if isinstance(each, ast.Return) or not is_trapped]
    return (exits[-1], exits[-1:]) if exits else None  # earlier ones are more often for a failure


def _exits(block: Sequence[ast.stmt]) -> Iterator[ast.stmt]:
    for statement in block:
        if isinstance(statement, ast.Break | ast.Return):
            yield statement
        elif isinstance(statement, ast.If):  # on the line of its ``if``, a jump would meet the condition
            inside = _exits([*statement.body, *statement.orelse])
            yield from (each for each in inside if each.lineno > (statement.test.end_lineno or 0))


def _deciding_name(loop: ast.For | ast.While) -> str:
    """Return the name with which the header begins, as ``self`` in ``while self.step < end``, or ""."""
    node: ast.AST | None = loop.iter if isinstance(loop, ast.For) else loop.test
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE):
        node = node.left
    while isinstance(node, ast.Call | ast.Attribute | ast.Subscript):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else ""


def _empty(frame: FrameType, name: str) -> None:
    """Let ``name`` end the loop. A local variable is not needed after it, and a global one is put back."""
    names = frame.f_globals
    if name in frame.f_code.co_varnames:
        frame.f_locals[name] = _Nothing(lambda: None)
    elif name in names:
        names[name] = _Nothing(partial(names.__setitem__, name, names[name]))
    else:
        names[name] = _Nothing(partial(names.pop, name, None))


class _Nothing:
    """Is empty, false and neither less nor more than anything, as are its attributes, items and results."""

    def __init__(self, on_use: Callable[[], object]) -> None:
        self.__on_use = on_use

    def __call__(self, *args: object, **kwargs: object) -> _Nothing:
        self.__on_use()
        return self

    __getattr__ = __getitem__ = __lt__ = __le__ = __gt__ = __ge__ = __call__

    def __iter__(self) -> Iterator[object]:
        self.__on_use()
        return iter(())

    def __len__(self) -> int:
        self.__on_use()
        return 0

    __index__ = __len__


@cache
def _parsed(file: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # it has been edited since the start
        return ast.Module([], [])
