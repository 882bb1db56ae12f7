"""Reads what users can call, set and ask for in a source tree, as plain data by which two trees are compared.

``surface.json`` is what this file found in release 033fc3d, and ``surface-RELEASE.json`` what it found in
a later one. Each was written once, with its release on the path::

    PYTHONPATH=CHECKOUT python tests/released/surface.py CHECKOUT > tests/released/surface.json

They are never written again: ``test_surface.py`` checks every later tree against them.
"""

from __future__ import annotations

import argparse
import ast
import enum
import inspect
import json
import re
import sys
import tomllib
import types
import typing
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest import mock
from urllib.request import urlopen

import click
import msgspec

OWN = ("ftruntime", "faultinject", "conformance", "emulator", "fthsdp")

# Modules whose public names the documentation and the examples import, or name as what a user implements.
MODULES = (
    "conformance.allreduce", "conformance.checker", "conformance.devices", "conformance.runtime",
    "conformance.samples", "conformance.snapshots", "conformance.stores", "conformance.suite",
    "conformance.wires", "emulator", "emulator.modules", "faultinject", "faultinject.strategies",
    "ftruntime.build", "ftruntime.checkpoints.shelf", "ftruntime.data", "ftruntime.ftar.build",
    "ftruntime.launch", "ftruntime.protocol.store", "ftruntime.seams", "ftruntime.stores.seam",
    "ftruntime.stores.serve", "ftruntime.train",
    # since 4eab3f2
    "conformance.loaders", "fthsdp", "ftruntime.stores",
    # since ba86b44e
    "conformance.jobs",
    # since 2782de28
    "conformance.scale",
)  # fmt: skip
# Single names of modules that are no part of the surface otherwise.
NAMES = (
    "emulator.cli.main", "ftruntime.protocol.config.Timeouts", "ftruntime.protocol.errors.ConfigError",
    "ftruntime.stores.Seat", "ftruntime.stores.Where", "ftruntime.stores.connect", "ftruntime.stores.where",
    "ftruntime.wire.Endpoint", "ftruntime.wire.Loop", "ftruntime.wire.Who",
    # since 4eab3f2
    "fthsdp.cli.main", "ftruntime.data.TextFileCorpus", "ftruntime.driver.Driver",
    "ftruntime.driver.worker.Worker", "ftruntime.ftar.Communicator", "ftruntime.launch.parent_death.bound",
    "ftruntime.observe.Report", "ftruntime.protocol.config.Origin", "ftruntime.protocol.errors.ErrorClass",
    "ftruntime.ftar.waiting.Failure", "ftruntime.ftar.waiting.as_they_come",
    "ftruntime.ftar.waiting.check_given_up", "ftruntime.ftar.waiting.failure",
    # since 57def889
    "fthsdp.crashtest.fixture.CrashTester.__call__", "ftruntime.launch.ranks.parent_death.bound",
)  # fmt: skip
# Of these classes only some members are for users: the others are how its parts reach each other.
MEMBERS = {
    "emulator.Emulation": (
        "effective_training_time", "faults_injected", "messages", "now", "replica_states", "rounds", "run",
        "steps_committed",
    ),
    "ftruntime.driver.Driver": (),
    "ftruntime.driver.worker.Worker": (),
    "ftruntime.ftar.Communicator": (),
}  # fmt: skip
# Members without an underscore that only the runtime itself calls.
INTERNAL = {"execution", "finish", "gradient_arrived"}
PROGRAMS = (
    "emulator.worker", "ftruntime.build", "ftruntime.ftar.build", "ftruntime.launch",
    "ftruntime.stores.serve",
)  # fmt: skip
# What files of settings may say. The first place that exists in a tree counts.
FILES = {
    "settings of an emulation": ("emulator:RunSettings",),
    "configuration of a job": ("ftruntime.protocol.config:JobConfig",),
    "job file of fthsdp validate": ("fthsdp.validate.job:Job", "emulator.validate.job:Job"),
}


def names() -> dict[str, str]:
    """Every public name with how it is called: "" for what is not called."""
    found = {}
    for module in map(import_module, MODULES):
        for name in getattr(module, "__all__", None) or _defined(module):
            found |= _described(f"{module.__name__}.{name}", getattr(module, name))
    for path in NAMES:
        holder, _, name = path.rpartition(".")
        if isinstance(owner := find(holder), type):
            found[path] = member(owner, name)
        else:
            found |= _described(path, find(path))
    return found


def find(path: str) -> typing.Any:
    """What a dotted path names; None for an attribute that only instances have. Raises AttributeError or
    ImportError."""
    first, *rest = path.split(".")
    found, so_far = import_module(first), first
    for name in rest:
        so_far += f".{name}"
        if isinstance(found, type) and name in of_instances(found):
            return None
        if isinstance(found, types.ModuleType) and not hasattr(found, name):
            import_module(so_far)
        found = getattr(found, name)
    return found


def _defined(module: types.ModuleType) -> list[str]:
    return [
        name for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
    ]  # fmt: skip


def _described(path: str, value: typing.Any) -> dict[str, str]:
    found = {path: called(value)}
    if isinstance(value, type):
        members = {name for base in _own(value) for name in {*vars(base), *inspect.get_annotations(base)}}
        said = inspect.getdoc(value) or ""
        members |= {
            name for name in of_instances(value)
            if re.search(rf"``{name}``|^\s*([\w, ]*, )?{name}[\w, ]*:", said, re.M)
        }  # fmt: skip
        for name in sorted(MEMBERS.get(path, members)):
            if not name.startswith("_") and not (name in INTERNAL and ".train." in value.__module__):
                found[f"{path}.{name}"] = member(value, name)
    return found


def _own(kind: type) -> list[type]:
    return [base for base in kind.__mro__ if base.__module__.partition(".")[0] in OWN]


@cache
def of_instances(kind: type) -> frozenset[str]:
    """Attributes that only instances have: declared with a type, or set in a method."""
    found = set()
    for base in _own(kind):
        found |= set(inspect.get_annotations(base))
        for node in ast.walk(_tree(base.__module__)):
            if isinstance(node, ast.ClassDef) and node.name == base.__name__:
                found |= {one.attr for one in ast.walk(node) if _is_set_on_self(one)}
    return frozenset(name for name in found if not name.startswith("_") and not hasattr(kind, name))


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


def _is_set_on_self(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and isinstance(node.value, ast.Name)
        and node.value.id == "self"
    )


def member(kind: type, name: str) -> str:
    """How a member is called on an instance. What a test of a suite is given is pytest's business."""
    if name.startswith("test_") or not hasattr(kind, name):
        return ""
    bound = not isinstance(inspect.getattr_static(kind, name), types.FunctionType)
    return called(getattr(kind, name), 0 if bound else 1)


def called(value: typing.Any, skipped: int = 0) -> str:
    """The parameters, as "(model, *, samples=...)"; "" for what is not called, or says nothing of it."""
    if not isinstance(value, type | types.FunctionType | types.MethodType) or _is_form(value):
        return ""
    try:
        given = list(inspect.signature(value).parameters.values())[skipped:]
    except (TypeError, ValueError):
        return ""
    plain = [
        p.replace(annotation=p.empty, default=p.default if p.default is p.empty else _Shown()) for p in given
    ]
    return str(inspect.Signature(plain))


def _is_form(value: typing.Any) -> bool:
    """Protocols and enumerations: nobody makes one by a call."""
    return isinstance(value, type) and (issubclass(value, enum.Enum) or getattr(value, "_is_protocol", False))


class _Shown:
    def __repr__(self) -> str:
        return "..."


def commands() -> dict[str, dict[str, str]]:
    """What each command takes: of ``fthsdp``, and of the modules that ``python -m`` runs."""
    found = dict(_group("fthsdp", import_module("emulator.cli").main))
    for name in PROGRAMS:
        parser = parser_of(name)
        found[f"python -m {name}"] = (
            _clicked(parser) if isinstance(parser, click.Command) else _parsed(parser)
        )
    return found


def _group(name: str, command: click.Command) -> Iterator[tuple[str, dict[str, str]]]:
    yield name, _clicked(command)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for below in command.list_commands(context):
            yield from _group(f"{name} {below}", command.get_command(context, below))


class _Caught(BaseException):
    """Carries a parser out of the program that made it."""


def parser_of(module: str) -> argparse.ArgumentParser | click.Command:
    """Of the program that ``python -m`` runs."""

    def caught(parser, *arguments, **named):
        raise _Caught(parser)

    at = (
        mock.patch.object(argparse.ArgumentParser, "parse_args", caught),
        mock.patch.object(click.Command, "main", caught),
    )
    spec = find_spec(module)
    if spec.submodule_search_locations:
        spec = find_spec(f"{module}.__main__")
    # Not runpy: it cannot use the loader that pytest gives to the files of an installed plug-in.
    code = compile(Path(spec.origin).read_bytes(), spec.origin, "exec")
    with at[0], at[1]:
        try:
            exec(code, {"__name__": "__main__", "__package__": spec.parent, "__file__": spec.origin})
        except _Caught as found:
            return found.args[0]
    raise AssertionError(f"{module} reads no command line")


def _clicked(command: click.Command) -> dict[str, str]:
    found, number = {}, 0
    for one in command.params:
        repeated = one.multiple if isinstance(one, click.Option) else one.nargs == -1
        flag = isinstance(one, click.Option) and (one.is_flag or one.count)
        choices = one.type.choices if isinstance(one.type, click.Choice) else ()
        text = _taken(flag, choices, repeated, one.required)
        if isinstance(one, click.Option):
            found |= dict.fromkeys([*one.opts, *one.secondary_opts], text)
        else:
            number += 1
            found[f"argument {number}"] = text
    return found


def _parsed(parser: argparse.ArgumentParser) -> dict[str, str]:
    found, number = {}, 0
    for one in parser._actions:
        if isinstance(one, argparse._HelpAction):
            continue
        text = _taken(one.nargs == 0, one.choices or (), one.nargs in ("+", "*"), one.required)
        if not one.option_strings:
            number += 1
        found |= dict.fromkeys(one.option_strings or [f"argument {number}"], text)
    return found


def _taken(flag: bool, choices: typing.Iterable[object], repeated: bool, required: bool) -> str:
    kind = "flag" if flag else "|".join(map(str, choices)) or "value"
    return " ".join([kind, *["repeated"] * repeated, *["required"] * required])


def keys(kind: typing.Any, above: str = "") -> dict[str, str]:
    """Keys of a struct, and of those in it: "required", the words that may stand there, or ""."""
    found = {}
    for field in msgspec.structs.fields(kind):
        if field.name == "recorded":  # filled in from another file
            continue
        parts = typing.get_args(field.type) or (field.type,)
        words = [str(w) for w in parts if isinstance(w, str)]
        found[above + field.encode_name] = "required" if field.required else "|".join(words)
        for part in parts:
            if isinstance(part, type) and issubclass(part, msgspec.Struct):
                found |= keys(part, f"{above}{field.encode_name}.")
    return found


def files() -> dict[str, dict[str, str]]:
    """What may stand in files that people write."""
    found = {}
    for what, places in FILES.items():
        for place in places:
            module, _, name = place.partition(":")
            try:
                found[what] = keys(getattr(import_module(module), name))
                break
            except ModuleNotFoundError:
                continue
    vocabulary = import_module("faultinject.vocabulary")
    for kind, fault in (import_module("faultinject").KINDS | getattr(vocabulary, "JOB_KINDS", {})).items():
        found[f"fault {kind}"] = keys(fault)
    return found


def options_of_pytest() -> list[str]:
    """Options that the conformance plugin adds."""
    parser = mock.MagicMock()
    import_module("conformance.plugin").pytest_addoption(parser)
    return sorted(call.args[0] for call in parser.getgroup.return_value.addoption.call_args_list)


def metrics() -> list[str]:
    """What a process serves to Prometheus, with the labels."""
    registry = import_module("prometheus_client").CollectorRegistry()
    with mock.patch("prometheus_client.CollectorRegistry", lambda: registry):
        import_module("ftruntime.observe.metrics").Metrics("127.0.0.1", 0, 0, 0).close()
    found = registry._names_to_collectors.items()
    return sorted(f"{name}{{{','.join(one._labelnames)}}}" for name, one in found if "_created" not in name)


def live_page() -> dict[str, str]:
    """Routes of the page that follows a job, and what they send: type of the content, keys of a frame."""
    with import_module("ftruntime.observe.serve").LivePage("0") as page:
        page.publish(1.0, ["up"], title="a job", step=1, facts={})
        with urlopen(page.url, timeout=10) as html, urlopen(f"{page.url}events", timeout=10) as events:
            frame = json.loads(events.readline().removeprefix(b"data: "))
            types = [answer.headers.get_content_type() for answer in (html, events)]
    return {"/": types[0], "/events": f"{types[1]}: {' '.join(sorted(frame))}"}


def packaged(root: Path) -> dict[str, list[str]]:
    """Names that an installation has: scripts, entry points, extras."""
    project = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    points = {group: sorted(found) for group, found in project["entry-points"].items()}
    return {
        "scripts": sorted(project["scripts"]),
        "extras": sorted(project["optional-dependencies"]),
        **points,
    }


def variables(root: Path) -> list[str]:
    """Environment variables that the packages name."""
    sources = (file.read_text(encoding="utf-8") for name in OWN for file in (root / name).rglob("*.py"))
    return sorted(
        {name for text in sources for name in re.findall(r"\b(?:FTHSDP|ETCDCTL)_[A-Z_]+[A-Z]\b", text)}
    )


def surface(root: Path) -> dict[str, typing.Any]:
    """All of it, of the tree at ``root``, which must be the one that is imported."""
    faults = import_module("faultinject")
    return {
        "names": names(),
        "commands": commands(),
        "files": files(),
        "fault points": sorted(faults.POINTS),
        "pytest options": options_of_pytest(),
        "variables": variables(root),
        "metrics": metrics(),
        "live page": live_page(),
        "packaged": packaged(root),
    }


if __name__ == "__main__":
    print(json.dumps(surface(Path(sys.argv[1])), indent=1, ensure_ascii=False))
