"""Tests the rewrite that binds frequently looked-up names once before the core is compiled."""

from __future__ import annotations

import importlib
import sys

import pytest

from ftruntime.compiled import CORE, ROOT
from ftruntime.compiled.binding import bound

SOURCE = '''\
"""Umlauts before a name move its bytes."""
from __future__ import annotations
import enum
import json
import math
import string as s
from fractions import Fraction  # a comment may stand here


class Mood(enum.Enum):
    GOOD = 1


def told(what: Fraction) -> tuple[object, ...]:
    """Fraction stands here, too."""
    half: Fraction = Fraction(1, 2)
    return "ä", json.dumps([1]), Mood.GOOD, what + half, math.inf, f"{json.dumps(2)}"


def hidden(math: object, given: object) -> object:
    from string import Template as s

    match given:
        case {"j": _, **j}:
            return math, s("$x").template, j.keys()
'''


@pytest.fixture
def module(tmp_path, monkeypatch):
    (tmp_path / "for_binding.py").write_text(SOURCE, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("for_binding")
    del sys.modules["for_binding"]


def test_a_module_with_bound_names_behaves_like_the_original(module):
    text = bound("for_binding", SOURCE, ())
    space = {"__name__": "for_binding"}
    exec(compile(text, "bound", "exec"), space)
    third = module.Fraction(1, 3)
    assert (
        space["told"](third)[:2] + space["told"](third)[3:] == module.told(third)[:2] + module.told(third)[3:]
    )
    assert space["told"](third)[2] is space["Mood"].GOOD
    assert space["hidden"](1, {"j": 2, "k": 3}) == (1, "$x", {"k": 3}.keys())
    line = text.splitlines()[SOURCE.splitlines().index("    half: Fraction = Fraction(1, 2)") :][:2]
    assert line == [
        "    half: Fraction = _bound_Fraction(1, 2)",
        '    return "ä", _bound_json_dumps([1]), _bound_Mood_GOOD, what + half, math.inf, f"{json.dumps(2)}"',
    ]


def test_names_from_compiled_modules_are_not_bound(module):
    text = bound("for_binding", SOURCE, ("fractions",))
    assert "_bound_Fraction" not in text and "_bound_json_dumps" in text


def test_a_collision_of_bound_names_fails_an_assertion(module, monkeypatch):
    monkeypatch.setattr(module, "json_dumps", module.Fraction, raising=False)
    source = SOURCE.replace("what + half", "json_dumps(1)")
    with pytest.raises(AssertionError, match="json_dumps would be taken for another"):
        bound("for_binding", source, ())


@pytest.mark.parametrize(
    "name", ["emulator.job.process", "ftruntime.protocol.member", "ftruntime.protocol.ring"]
)
def test_binding_keeps_the_line_numbers_of_the_core(name):
    source = ROOT.joinpath(*name.split(".")).with_suffix(".py").read_text(encoding="utf-8")
    before, after = source.splitlines(), bound(name, source, CORE).splitlines()
    places = [i for i, line in enumerate(before) if line.lstrip().startswith(("def ", "class "))]
    assert places and all(before[i] == after[i] for i in places)
    assert sum(a != b for a, b in zip(before, after, strict=False)) > 10
