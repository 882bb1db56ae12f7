"""Reads from a script's source which of its variables training can depend on.

The statements of a loop or a function are read from the last to the first, as a compiler finds live
variables. A statement counts if it trains or saves, or sets something that such a statement reads later. So a
timer, or a sum that is only printed, is not among the results.
"""

import ast
import functools
import linecache
from collections.abc import Callable, Container, Iterator, Sequence
from types import CodeType
from typing import Final

Chain = tuple[str, ...]  # a variable with attributes and constant keys, as ("self", ".best", "['loss']")

TRAINING: Final = frozenset(("backward", "step", "clip_grad_norm_", "clip_grad_value_"))
SAVING: Final = frozenset(("save", "save_file", "save_model", "save_pretrained", "save_checkpoint"))
OF_THE_JOB: Final = frozenset(("record", "submit", "stop"))  # timers have such methods too
REPORTING: Final = frozenset((".log", ".share", ".print"))
TRAINED: Final = frozenset((".grad", "['lr']", "['weight_decay']", "['momentum']", "['betas']"))
CLOCKS: Final = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "now")


class Reads:
    """Finds what ``statements`` read. ``trains`` says whether a call of a chain trains or saves. A call
    changes none of the ``modules``. What the statements return counts only ``with_result``.

    trains:      whether any of them does
    live:        what they read before they set it, without the values that come from a clock
    updated:     what they compute from its own value, as a counter
    compared:    what they set after a comparison with its own value, as a best loss
    attributes:  the attributes that they read of any object
    """

    def __init__(
        self,
        statements: Sequence[ast.stmt],
        trains: Callable[[Chain], bool],
        modules: Container[str],
        with_result: bool,
    ) -> None:
        self._is_training = trains
        self.trains = False
        self._modules = modules
        self._with_result = with_result
        self._counted = 0
        self.updated: set[Chain] = set()
        self.compared: set[Chain] = set()
        self.attributes: set[str] = set()
        live = self._block(statements, set())
        del self._is_training  # it holds the script's variables
        timers = _timers(statements)
        self.live = sorted(chain for chain in live if chain not in timers)

    def _block(self, statements: Sequence[ast.stmt], live: set[Chain]) -> set[Chain]:
        for statement in reversed(statements):
            live = self._statement(statement, live)
        return live

    def _statement(self, node: ast.stmt, live: set[Chain]) -> set[Chain]:
        counted = self._counted
        if isinstance(node, ast.If):
            live = self._block(node.body, live) | self._block(node.orelse, live)
            if any(isinstance(one, ast.Lt | ast.LtE | ast.Gt | ast.GtE) for one in ast.walk(node.test)):
                self.compared |= set(_read(node.test)) & set(_set(node))
            return self._part(node.test, live, self._counted > counted)
        if isinstance(node, ast.While):
            return self._part(node.test, self._loop(node.body, live, set()), self._counted > counted)
        if isinstance(node, ast.For):
            live = self._loop(node.body, live, set(_set(node.target)))
            return self._part(node.iter, live, self._counted > counted)
        if isinstance(node, ast.With):
            live = self._block(node.body, live)
            for item in reversed(node.items):
                live = self._part(item, live)
            return live
        if isinstance(node, ast.Try | ast.Match):
            cases: Sequence[ast.match_case | ast.Try | ast.ExceptHandler]
            cases = node.cases if isinstance(node, ast.Match) else [node, *node.handlers]
            live = self._block([*getattr(node, "orelse", ()), *getattr(node, "finalbody", ())], live)
            live = live.union(*(self._block(case.body, live) for case in cases))
            return (
                self._part(node.subject, live, self._counted > counted)
                if isinstance(node, ast.Match)
                else live
            )
        if isinstance(node, ast.Return) and node.value and self._with_result:
            return self._part(node, live, True)
        skips = isinstance(node, ast.Continue | ast.Return) and counted > 0
        self._counted += skips or isinstance(node, ast.Break)
        return self._part(node, live)

    def _loop(self, body: Sequence[ast.stmt], live: set[Chain], targets: set[Chain]) -> set[Chain]:
        counted, before = self._counted, None
        while live != before:
            self._counted, before = counted, live
            live = live | _without(self._block(body, live), targets)
        return live

    def _part(self, node: ast.AST, live: set[Chain], counts: bool = False) -> set[Chain]:
        """Return what is live before ``node``, which has no blocks. It may be known that it ``counts``."""
        written = set(_set(node))
        changed = written | {one for one in _changed_by(node) if one[0] not in self._modules}
        calls = (
            _chain(one.func) or (_last_name(one.func),) for one in ast.walk(node) if isinstance(one, ast.Call)
        )
        trains = any(map(self._is_training, calls)) or any(not TRAINED.isdisjoint(one) for one in changed)
        self.trains |= trains
        counts = counts or any(one[: len(other)] == other[: len(one)] for one in changed for other in live)
        if not (counts or trains):
            return live
        self._counted += 1
        read = set(_read(node))
        if isinstance(node, ast.AugAssign):
            read |= written
        self.updated |= {one for one in written if any(other[: len(one)] == one for other in read)}
        self.attributes |= {one.attr for one in ast.walk(node) if isinstance(one, ast.Attribute)}
        return _without(live, written) | read


def _without(live: set[Chain], written: set[Chain]) -> set[Chain]:
    return {chain for chain in live if not any(chain[: len(one)] == one for one in written)}


def _chain(node: ast.AST) -> Chain:
    """Return the chain that ``node`` is, or ()."""
    if isinstance(node, ast.Attribute) and (owner := _chain(node.value)):
        return (*owner, f".{node.attr}")
    if (
        isinstance(node, ast.Subscript)
        and isinstance(node.slice, ast.Constant)
        and (owner := _chain(node.value))
    ):
        return (*owner, f"[{node.slice.value!r}]")
    return (node.id,) if isinstance(node, ast.Name) else ()


def _last_name(node: ast.AST) -> str:
    return f".{node.attr}" if isinstance(node, ast.Attribute) else ""


def _result(function: ast.Lambda) -> ast.expr:
    """Return what ``function`` hands on. A hook that only appends to a log does not depend on that list."""
    body = function.body
    if isinstance(body, ast.Call) and _last_name(body.func) == ".append":
        return ast.Tuple(body.args)
    return body


def _read(node: ast.AST) -> Iterator[Chain]:
    if chain := _chain(node):
        if isinstance(getattr(node, "ctx", None), ast.Load):
            yield chain
        return
    own = {chain for one in getattr(node, "generators", ()) for chain in _set(one.target)}
    for child in (node.args, _result(node)) if isinstance(node, ast.Lambda) else ast.iter_child_nodes(node):
        yield from (chain for chain in _read(child) if chain[:1] not in own)


def _set(node: ast.AST) -> Iterator[Chain]:
    """Yield the chains to which ``node`` assigns."""
    if isinstance(node, ast.FunctionDef):
        yield (node.name,)
    elif isinstance(getattr(node, "ctx", None), ast.Store) and (chain := _chain(node)):
        yield chain
    elif not isinstance(node, ast.comprehension):
        for child in ast.iter_child_nodes(node):
            yield from _set(child)


def _changed_by(node: ast.AST) -> Iterator[Chain]:
    """Yield the objects that ``node`` may change in place, as by ``terms.append(x)`` or ``terms[i] = x``."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        called = _chain(node.value.func)
        if called[:-1] not in ((), ("self",)) and called[-1] not in REPORTING:
            yield called[:-1]
    for one in ast.walk(node):
        if isinstance(one, ast.Subscript) and isinstance(one.ctx, ast.Store) and not _chain(one):
            yield from filter(None, [_chain(one.value)])


def _timers(statements: Sequence[ast.stmt]) -> set[Chain]:
    nodes = (one for statement in statements for one in ast.walk(statement))
    assignments = [
        (set(_set(one)), set(_read(one))) for one in nodes if isinstance(one, ast.Assign | ast.AugAssign)
    ]
    found = {chain for _, read in assignments for chain in read if chain[-1].lstrip(".") in CLOCKS}
    found = {chain for chain in found if len(chain) > 1 or chain[0] not in ("time", "now")}  # mere variables
    while more := {one for written, read in assignments if read & found for one in written} - found:
        found |= more
    return found


@functools.lru_cache(maxsize=64)
def _nodes(file: str, source: str) -> list[ast.For | ast.While | ast.FunctionDef | ast.Lambda]:
    try:
        tree = ast.parse(source, file)
    except SyntaxError:  # it was edited since its import
        return []
    return [
        one for one in ast.walk(tree) if isinstance(one, ast.For | ast.While | ast.FunctionDef | ast.Lambda)
    ]


def source_of(code: CodeType) -> str:
    return "".join(linecache.getlines(code.co_filename))


def loop_at(code: CodeType, line: int) -> list[ast.stmt]:
    """Return the innermost loop that gets its next step in ``line``, or []."""
    for node in reversed(_nodes(code.co_filename, source_of(code))):
        head = node.iter if isinstance(node, ast.For) else node
        if isinstance(node, ast.For | ast.While) and node.lineno <= line <= (head.end_lineno or 0):
            return [node]
    return []


def body_of(code: CodeType) -> list[ast.stmt]:
    """Return the statements of a function, or of all lambdas in its line."""
    found: list[ast.stmt] = []
    for node in _nodes(code.co_filename, source_of(code)):
        if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
            if min([node.lineno, *(one.lineno for one in node.decorator_list)]) == code.co_firstlineno:
                return node.body
        elif isinstance(node, ast.Lambda) and (node.lineno, code.co_name) == (
            code.co_firstlineno,
            "<lambda>",
        ):
            if tuple(one.arg for one in node.args.args) == code.co_varnames[: code.co_argcount]:
                found.append(ast.Return(_result(node)))
    return found
