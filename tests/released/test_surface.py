"""Programs written against a release keep working: everything that its ``surface*.json`` lists still exists.

Additions are allowed: new names, options and keys, and new parameters that have a default.
"""

from __future__ import annotations

import ast
import json
from functools import cache
from pathlib import Path

import pytest

from tests.released import surface

ROOT = Path(__file__).resolve().parents[2]
SURFACES = {
    release: json.loads(Path(__file__).with_name(name).read_text(encoding="utf-8"))
    for release, name in (
        ("033fc3d", "surface.json"),
        ("4eab3f2", "surface-4eab3f2.json"),
        ("ba86b44e", "surface-ba86b44e.json"),
        ("57def889", "surface-57def889.json"),
        ("2782de28", "surface-2782de28.json"),
        ("e153df53", "surface-e153df53.json"),
        ("4d971896", "surface-4d971896.json"),
        ("5e69d88e", "surface-5e69d88e.json"),
        ("843abcd9", "surface-843abcd9.json"),
        ("4c5e04eb", "surface-4c5e04eb.json"),
        ("744ab23c", "surface-744ab23c.json"),
    )
}
RELEASED = SURFACES["033fc3d"]
# It lifted the adapters' refusal of other version numbers. They refuse none now, whether it is set or not.
NEEDLESS_VARIABLES = ("FTHSDP_UNTESTED",)


@pytest.fixture(params=SURFACES)
def released(request):
    return SURFACES[request.param]


def _calls(text: str) -> ast.arguments:
    return ast.parse(f"def call{text}: ...").body[0].args


def _lost_by(old: str, new: str) -> str:
    """Why a call that fits the parameters ``old`` may not fit ``new``; "" if all do."""
    if not old:
        return ""
    if not new:
        return "cannot be called"
    then, now = _calls(old), _calls(new)
    places = [a.arg for a in now.posonlyargs + now.args]
    named = {a.arg for a in now.args + now.kwonlyargs}
    for number, one in enumerate(then.posonlyargs + then.args):
        if places[number : number + 1] != [one.arg] and not (number >= len(places) and now.vararg):
            return f"parameter {number + 1} was {one.arg}"
    for one in then.args + then.kwonlyargs:
        if one.arg not in named and not now.kwarg:
            return f"does not take {one.arg}="
    if more := _required(now) - _required(then):
        return f"needs {', '.join(sorted(more))} too"
    if (then.vararg and not now.vararg) or (then.kwarg and not now.kwarg):
        return "takes no more than it names"
    return ""


def _required(call: ast.arguments) -> set[str]:
    places = [a.arg for a in call.posonlyargs + call.args]
    only = [a.arg for a, default in zip(call.kwonlyargs, call.kw_defaults, strict=True) if default is None]
    return {*places[: len(places) - len(call.defaults)], *only}


@pytest.mark.parametrize(
    ("old", "new", "lost"),
    [
        ("(a, b=...)", "(a, b=..., c=...)", ""),
        ("(*, b)", "(b)", ""),
        ("(a, b=...)", "(a, b=..., *, c)", "needs c too"),
        ("(a, b=...)", "(a, b)", "needs b too"),
        ("(a, b=...)", "(b, a=...)", "parameter 1 was a"),
        ("(a, *, b)", "(a)", "does not take b="),
        ("(*words)", "()", "takes no more than it names"),
        ("()", "", "cannot be called"),
    ],
)
def test_a_signature_change_that_breaks_calls_is_detected(old, new, lost):
    assert _lost_by(old, new) == lost


def _name_lost(path: str, called: str) -> str:
    """Why users of a name of a release would fail, or ""."""
    holder, _, name = path.rpartition(".")
    try:
        value, owner = surface.find(path), surface.find(holder)
    except (AttributeError, ImportError) as error:
        return str(error)
    now = surface.member(owner, name) if isinstance(owner, type) else surface.called(value)
    return _lost_by(called, now)


def test_every_released_name_exists_and_accepts_its_released_arguments(released):
    lost = {path: why for path, called in released["names"].items() if (why := _name_lost(path, called))}
    assert not lost, "\n".join(f"{path}: {why}" for path, why in lost.items())


def test_third_party_back_ends_need_no_new_methods(released):
    """A third party's store, device or all-reduce has only the methods that its release called."""
    asked = []
    for path in released["names"]:
        kind = surface.find(path)
        if not getattr(kind, "_is_protocol", False):
            continue
        for name in {*vars(kind), *surface.of_instances(kind)}:
            if name.startswith("_"):
                continue
            known = released["names"].get(f"{path}.{name}")
            if known is None:
                asked.append(f"{path}: a part made for that release has no {name}; do without it there")
            elif why := _lost_by(surface.member(kind, name), known):
                asked.append(f"{path}.{name} of a part made for that release {why}")
    assert not asked, "\n".join(asked)


@cache
def _commands() -> dict[str, dict[str, str]]:
    return surface.commands()


def _words_lost(old: str, new: str | None) -> str:
    """Of what a command or a file took under one name."""
    if new is None:
        return "is gone"
    (then, *marks), (now, *more) = old.split(" "), new.split(" ")
    if (then == "flag") != (now == "flag"):
        return f"was a {then}, and is a {now}"
    free = now in ("value", "")
    if gone := set() if free else set(then.split("|")) - set(now.split("|")):
        return f"does not take {' or '.join(sorted(gone)) or 'any value'}"
    if "repeated" in marks and "repeated" not in more:
        return "can be given once only"
    return "is required" if "required" in (now, *more) and "required" not in (then, *marks) else ""


def _tables_lost(old: dict[str, dict[str, str]], new: dict[str, dict[str, str]]) -> list[str]:
    found = []
    for what, table in old.items():
        now = new.get(what, {})
        found += [
            f"{what} {key} {why}" for key, text in table.items() if (why := _words_lost(text, now.get(key)))
        ]
        if what not in new:
            found.append(f"{what} is gone")
        fresh = [key for key, text in now.items() if key not in table and "required" in text.split(" ")]
        found += [
            f"{what} {key} is new and required" for key in fresh if key.rpartition(".")[0] in ("", *table)
        ]
    return found


def test_every_command_accepts_its_released_options(released):
    assert not _tables_lost(released["commands"], _commands())


def test_every_released_key_of_a_settings_file_is_still_accepted(released):
    assert not _tables_lost(released["files"], surface.files())


def test_a_removed_or_narrowed_key_is_detected():
    old = {"f": {"a": "", "b": "x|y", "c": "value repeated", "d": "flag"}}
    assert _tables_lost(old, old) == []
    new = {"f": {"b": "x", "c": "value", "d": "value", "e": "required"}}
    assert _tables_lost(old, new) == [
        "f a is gone", "f b does not take y", "f c can be given once only", "f d was a flag, and is a value",
        "f e is new and required",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("what", "now"),
    [
        ("fault points", lambda: surface.find("faultinject.POINTS")),
        ("pytest options", surface.options_of_pytest),
        ("variables", lambda: [*surface.variables(ROOT), *NEEDLESS_VARIABLES]),
        ("metrics", surface.metrics),
    ],
)
def test_released_fault_points_options_variables_and_metrics_still_exist(released, what, now):
    assert set(released[what]) <= set(now())


def test_the_live_page_keeps_its_routes_and_frame_keys(released):
    now = surface.live_page()
    for route, sent in released["live page"].items():
        assert set(sent.split()) <= set(now[route].split())


def test_released_scripts_extras_and_entry_points_still_exist(released):
    now = surface.packaged(ROOT)
    # The entry point has a new name. "-p conformance.plugin" still works: tests/test_pytest_plugin.py.
    assert "fthsdp.pytest_plugin" in now["pytest11"]
    now["pytest11"].append("conformance.plugin")
    lost = {group: set(names) - set(now.get(group, ())) for group, names in released["packaged"].items()}
    assert not any(lost.values()), lost
