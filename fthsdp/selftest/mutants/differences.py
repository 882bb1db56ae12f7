"""Instruments the protocol to find which schedules each mutant affects, so that only those are run.

A run with a mutant equals the run without it until the mutated code first gives a different result. So it is
enough to run each schedule once, with a *probe* at every place that a mutant changes. A probe evaluates both
the original and the mutated expression, and compares the results. That is impossible if the mutant changes
more than an expression, or if the expression has side effects. Merely reaching the place then counts as a
difference.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

from .table import Edit, Mutant, source_of

VALUES = ("test", "value")  # statement fields that a probe can compare
NOTES, COMPARES = "__passes__", "__compares__"  # names of the two probes in instrumented source


class Place(NamedTuple):
    """Locates the first change that a mutant makes.

    within, at:   the changed statement is ``within[at]``. ``within`` is None if the change acts at import
                  time
    name, other:  if only one AST field of the statement changes, that field's name and its new value
    """

    within: list[ast.stmt] | None
    at: int = 0
    name: str = ""
    other: ast.expr | None = None


Found: TypeAlias = list[tuple[str, Place]]  # of mutants, by their names


def probed_sources(chosen: Iterable[Mutant]) -> tuple[dict[str, ast.Module], frozenset[str]]:
    """Return the syntax trees of the modules that the ``chosen`` mutants edit, with a probe at each edit, and
    the names of the mutants whose edit already acts at import time."""
    edits = [(mutant.name, edit) for mutant in chosen for edit in mutant.edit]
    sources = {edit.module: ast.parse(source_of(edit)) for _, edit in edits}
    found: dict[str, Found] = {module: [] for module in sources}
    for name, edit in edits:
        place = place_of(sources[edit.module], edit)
        if place is not None:
            found[edit.module].append((name, place))
    always = {name for places in found.values() for name, place in places if place.within is None}
    for module, tree in sources.items():
        _put_probes(found[module])
        ast.fix_missing_locations(tree)
    return sources, frozenset(always)


def place_of(tree: ast.Module, edit: Edit) -> Place | None:
    """Return the place at which ``edit`` changes the module ``tree``.

    Return None if the edit only removes an assertion. Such an edit cannot be the first to change a run,
    because the assertion holds until another edit has made a difference.
    """
    source = source_of(edit)
    first = source[: source.index(edit.take)].count("\n") + 1
    lines = range(first, first + edit.take.count("\n") + 1)
    return _among(tree.body, ast.parse(source.replace(edit.take, edit.put)).body, lines, False)


def _among(body: list[ast.stmt], bent: list[ast.stmt], lines: range, runs: bool) -> Place | None:
    """Compare the statements ``body`` with their mutated form ``bent``, and return the place of the first
    difference within ``lines``. ``runs`` says whether the statements are inside a function. Only such
    statements can be instrumented."""
    first = sum((s.end_lineno or s.lineno) < lines.start for s in body)
    after = sum(s.lineno >= lines.stop for s in body)
    old, new = body[first : len(body) - after], bent[first : len(bent) - after]
    while old and new and _same(old[0], new[0]):
        first, old, new = first + 1, old[1:], new[1:]
    if old and isinstance(old[0], ast.Assert) and _same(old[1:], new):
        return None
    if old and new and _same(old[1:], new[1:]) and _differ_in_one(old[0], new[0]):
        return _inside(body, first, new[0], lines, runs)
    return Place(body, first) if runs else Place(None)


def _inside(body: list[ast.stmt], index: int, bent: ast.stmt, lines: range, runs: bool) -> Place | None:
    """Return where ``body[index]`` differs from its mutated form ``bent``, in exactly one field."""
    stands = body[index]
    name = _differ_in_one(stands, bent)
    old, new = getattr(stands, name), getattr(bent, name)
    if name in VALUES and runs and not any(map(_acts, (stands, bent))):
        return Place(body, index, name, new)
    if isinstance(old, list) and old and isinstance(old[0], ast.stmt):
        return _among(old, new, lines, runs or isinstance(stands, ast.FunctionDef))
    return Place(body, index) if runs else Place(None)


def _differ_in_one(one: ast.stmt, other: ast.stmt) -> str:
    """Return the name of the only AST field in which two statements differ. Return "" if they differ in
    several fields or in their type."""
    if type(one) is not type(other):
        return ""
    differ = [name for name in one._fields if not _same(getattr(one, name), getattr(other, name))]
    return differ[0] if len(differ) == 1 else ""


def _same(one: object, other: object) -> bool:
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_same, one, other))
    return (
        ast.dump(one) == ast.dump(other)
        if isinstance(one, ast.AST) and isinstance(other, ast.AST)
        else one == other
    )


def _acts(statement: ast.stmt) -> bool:
    """Whether a statement has side effects: it is a bare expression, or passes on the effect list ``out``."""
    header = getattr(statement, "test", statement)
    calls = (node for node in ast.walk(header) if isinstance(node, ast.Call))
    given = (argument for call in calls for argument in call.args)
    return isinstance(statement, ast.Expr) or any(isinstance(a, ast.Name) and a.id == "out" for a in given)


def _put_probes(found: Found) -> None:
    """Instrument each mutation site in ``found``. Expressions come first, as new statements shift indexes."""
    for name, place in found:
        if place.within is not None and place.other is not None:
            statement = place.within[place.at]
            bent = ast.Lambda(ast.arguments([], [], None, [], [], None, []), place.other)
            stands = getattr(statement, place.name)
            setattr(statement, place.name, _call(COMPARES, ast.Constant(name), stands, bent))
    passed = [(name, place) for name, place in found if place.within is not None and place.other is None]
    for name, place in sorted(passed, key=lambda each: -each[1].at):
        assert place.within is not None
        place.within.insert(place.at, ast.Expr(_call(NOTES, ast.Constant(name))))


def _call(name: str, *arguments: ast.expr) -> ast.Call:
    return ast.Call(ast.Name(name, ast.Load()), list(arguments), [])
