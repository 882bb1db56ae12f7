"""Rewrites source for the compiled core so that names from other modules are looked up only once.

A compiled function looks up ``m.Vote`` by name on every use; likewise an imported ``Send`` or an enum member.
That costs a tenth of a run's time. A ``Final`` of the module itself compiles to a C variable, so ``bound``
turns such names into Finals. They keep the original objects even if the other module is patched later. Only
the compiler reads the rewritten source.
"""

from __future__ import annotations

import ast
import enum
from collections.abc import Collection, Iterator
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple

PREFIX = "_bound_"
NAMING = (ast.ExceptHandler, ast.MatchAs, ast.MatchStar)  # nodes that bind a name


class Edit(NamedTuple):
    """Replace bytes ``start`` .. ``end - 1`` of ``line`` (counted from 1) with ``text``."""

    line: int
    start: int
    end: int
    text: str


def bound(name: str, source: str, compiled: Collection[str]) -> str:
    """The source of module ``name``, with Finals for what its functions take from other modules.

    Modules of ``compiled`` are left alone, for the compiler knows how to reach them. Lines keep their
    numbers. Raises ImportError for a module that cannot be imported.
    """
    tree = ast.parse(source)
    found = _Names(vars(import_module(name)), _assigned(tree), compiled)
    for function in _functions(tree):
        for statement in function.body:
            found.visit(statement)
    if not found.edits:
        return source
    lines = source.encode().splitlines()
    for line, start, end, text in sorted(found.edits, reverse=True):
        lines[line - 1] = lines[line - 1][:start] + text.encode() + lines[line - 1][end:]
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
    last, column = imports[-1].end_lineno, imports[-1].end_col_offset
    assert last is not None and column is not None, "parsed nodes have positions"
    finals = ["from typing import Final as _Final", *_finals(found.imported)]
    lines[last - 1] = lines[last - 1][:column] + f"; {'; '.join(finals)}".encode() + lines[last - 1][column:]
    return "\n".join([*(line.decode() for line in lines), *_finals(found.own), ""])


def _finals(names: dict[str, str]) -> list[str]:
    return [f"{PREFIX}{name}: _Final = {path}" for name, path in names.items()]


def _functions(tree: ast.Module) -> Iterator[ast.FunctionDef]:
    """Functions and methods of a module, not those inside of others."""
    for node in tree.body:
        for inner in node.body if isinstance(node, ast.ClassDef) else [node]:
            if isinstance(inner, ast.FunctionDef):
                yield inner


def _assigned(tree: ast.Module) -> set[str]:
    """All names that may shadow an import. Extra names are harmless."""
    nodes = list(ast.walk(tree))
    names = {node.arg for node in nodes if isinstance(node, ast.arg)}
    names |= {node.name for node in nodes if isinstance(node, NAMING) and node.name}
    names |= {node.rest for node in nodes if isinstance(node, ast.MatchMapping) and node.rest}
    names |= {node.id for node in nodes if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)}
    at_the_top = {id(node) for node in tree.body}
    for node in nodes:
        if id(node) in at_the_top:
            continue
        if isinstance(node, ast.Import | ast.ImportFrom):
            names |= {alias.asname or alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
    return names


class _Names(ast.NodeVisitor):
    """Collects the names to bind in function bodies.

    ``imported`` and ``own`` map the name of a Final to its source expression. ``own`` has the module's own
    enums, which can only be bound at the end of the module.
    """

    def __init__(self, space: dict[str, Any], hidden: set[str], compiled: Collection[str]) -> None:
        self._space, self._hidden, self._compiled = space, hidden, compiled
        self.edits: list[Edit] = []
        self.imported: dict[str, str] = {}
        self.own: dict[str, str] = {}

    def visit_JoinedStr(self, node: ast.JoinedStr) -> None:
        """Skip f-strings: some Python versions report wrong positions inside them."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        """Leave the annotation unchanged."""
        if node.value is not None:
            self.visit(node.value)

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        for statement in node.body:
            self.visit(statement)

    def visit_Attribute(self, node: ast.Attribute) -> None:
        if not isinstance(node.value, ast.Name):
            self.generic_visit(node)
            return
        owner, path = self._known(node.value.id), f"{node.value.id}.{node.attr}"
        if isinstance(owner, ModuleType):
            # The compiler inlines numbers such as math.inf.
            if owner.__name__ not in self._compiled and callable(getattr(owner, node.attr)):
                self._bind(node, path, self.imported)
        elif isinstance(owner, enum.EnumMeta) and node.attr in owner.__members__:
            own = owner.__module__ == self._space["__name__"]
            self._bind(node, path, self.own if own else self.imported)
        else:
            self.visit(node.value)

    def visit_Name(self, node: ast.Name) -> None:
        value = self._known(node.id)
        if isinstance(value, type) and value.__module__ not in (*self._compiled, "builtins"):
            self._bind(node, node.id, self.imported)

    def _known(self, name: str) -> Any:
        return None if name in self._hidden else self._space.get(name)

    def _bind(self, node: ast.Attribute | ast.Name, path: str, where: dict[str, str]) -> None:
        name = path.replace(".", "_")
        assert {**self.imported, **self.own}.get(name, path) == path, f"{path} would be taken for another"
        where[name] = path
        assert node.end_col_offset is not None, "what is parsed has places"
        self.edits.append(Edit(node.lineno, node.col_offset, node.end_col_offset, PREFIX + name))
