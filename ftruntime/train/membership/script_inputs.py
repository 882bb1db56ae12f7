"""Finds the values of a script that reach its training, but that its Trainer is never given.

Two trials of a sweep may differ only in ``penalty``, as in ``step.backward(error + penalty * norm)``. This
module follows the names in such a call back through the assignments, and reads their present values from the
stack. It sees the script's own files that are on the stack or that these call, and so may miss an input.
It is frozen (CONTRIBUTING.md): a script that it misreads names its trials with ``job=``.
"""

from __future__ import annotations

import ast
import ctypes
import dataclasses
import functools
import inspect
import linecache
import os
import re
import sys
import zlib
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any, Final

import torch

from ftruntime.checkpoints.choice import CALL, LOOP
from ftruntime.copies import PACKAGES

from .own_code import is_own_module

CHOSEN_SEED: Final = 100_000  # a larger seed may come from the clock or from the system
SYSTEM_SEED: Final = 1 << 40  # the system's seeds have 53 bits or more
MOST_PARTS: Final = 6  # of a name such as ``config.loss.penalty``
MOST_ITEMS: Final = 64
MOST_NODES: Final = 40_000  # of syntax trees, after which no further module is read
# These say where the script runs and what it reports, and not what it computes.
PLACING: Final = ("to", "cuda", "device", "set_device", "autocast", "print", "write", "info")
PLACING_KEYWORDS: Final = ("rank", "device", "device_id", "map_location", "num_workers")
TRAINING: Final = re.compile(r"backward|submit|steps|Job|\w*Trainer|\w*seed\w*|chdir")
DRAW: Final = re.compile(
    r"(torch|(?:np|numpy)\.random|random)\.(rand|randn|randint|random|normal|uniform|gauss)(_like)?"
)
PASSING: Final = re.compile(r"time(_ns)?|now|getpid|u?rand(om|int|range)|\w+_RESTART_COUNT")
FRACTION: Final = re.compile(r"-?\d{1,3}(\.\d+|(\.\d+)?e-\d+)")
# A word with many digits, unless it is a small number, may be a time or an id. It counts as unread.
UNREAD: Final = re.compile(r"""(?<![^\s'"[])(?!-?\d{1,5}(\.\d+)?(e-\d+)?\b(?![-.:/]))([^\s\d]*\d){4}\S*""")
SEEDING: Final = r"(?!initial)\w*seed\w*"
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_LOOPS: Final = (ast.For, ast.While, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_UNKNOWN: Final = object()
Name = tuple[str, ...]


class ScriptInputs:
    """Inspects the script that has called this constructor."""

    def __init__(self) -> None:
        self._frames: list[FrameType] = []
        self._library_frames: list[FrameType] = []
        frame = inspect.currentframe()
        # A forked process has the stack of its parent, whose loops are not the script's.
        while frame and (module := frame.f_globals.get("__name__", "")) not in (
            "runpy",
            "multiprocessing.process",
        ):
            if is_own_module(module, frame.f_globals.get("__file__")):
                self._frames.append(frame)
            elif module.partition(".")[0] not in PACKAGES:
                self._library_frames.append(frame)
            is_top = (module, frame.f_code.co_name) == ("__main__", "<module>")
            frame = None if is_top else frame.f_back

    @functools.cached_property
    def _code(self) -> _Code:
        return _Code(self._frames, follows_calls=True)

    def source(self) -> str:
        """Return a digest of the code, without its comments."""
        return f"{zlib.crc32(''.join(map(ast.dump, self._code.modules)).encode()):08x}"

    def may_repeat(self) -> bool:
        """Whether the script may come here again. It cannot if only plain calls outside loops lead here."""
        return self.is_looped() or bool(self._library_frames) or len(self._code.running) < len(self._frames)

    def is_looped(self) -> bool:
        """Whether the script is in a loop, or in a function that it has handed to another."""
        return self._code.is_in_loop() or bool(self._callbacks())

    def _callbacks(self) -> list[FrameType]:
        called = {"<module>", "__init__", *map(_callee, self._code.running)}
        return [frame for frame in self._frames if frame.f_code.co_name not in called]

    def is_in_loop(self) -> bool:
        """Whether a loop of the script or of a library may lead here. That of ``map`` has no frame, and
        one that starts threads is on another stack."""
        is_hidden = any(frame.f_back not in self._library_frames for frame in self._callbacks())
        is_hidden |= any(frame.f_globals.get("__name__") == "threading" for frame in self._library_frames)
        return is_hidden or self._code.is_in_loop() or any(map(_is_in_loop, self._library_frames))

    def has_unread_loop(self) -> bool:
        """Whether the script is in a loop whose turns ``loops`` cannot tell apart."""
        return not all(any(texts.values()) for texts in self._loop_variables())

    def _loop_variables(self) -> Iterator[dict[str, str]]:
        code = self._code
        for node in (outer for call in code.running for outer in code.around(call)):
            if isinstance(node, ast.While):
                yield {}
            for loop in [node] if isinstance(node, ast.For) else getattr(node, "generators", ()):
                names = [one.id for one in ast.walk(loop.target) if isinstance(one, ast.Name)]
                yield {name: _text(code.value(code.scope(node), (name,)), whole=True) for name in names}

    def loops(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return digests of the variables of the loops that the script is in: without ``UNREAD`` words, and
        whole."""
        found = {name: text for texts in self._loop_variables() for name, text in texts.items()}
        read = {name: text for name, text in found.items() if not UNREAD.search(text)}  # as 0.5 names them
        for name, text in found.items():
            rest = UNREAD.sub("", text)  # if that is the only word, it is what the loop varies
            read[f"{LOOP} {name}"] = rest if re.search(r"\w", rest) else text
        return _digests(read), _digests({f"{LOOP} {name}": text for name, text in found.items()})

    def calls(self) -> dict[str, str]:
        """Return which of its calls of each function the script is in, as for its second ``Trainer(``."""
        return {
            f"{CALL} {_callee(call)}": str(self._code.calls(_callee(call)).index(call))
            for call in self._code.running
        }

    def of_loss(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return digests of the values from which the loop computes its loss: of settings, and of all."""
        found = self._code.inputs(self._code.calls("backward"), deep=False)[0]
        return _digests({name: text for name, text in found.items() if is_setting(text)}), _digests(found)

    def of_model(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return digests of the values behind the Trainer's first argument: of fractions, such as a dropout
        rate, and of all but paths. Only the former are sure to be settings, and not a port or a time."""
        calls = [ast.Call(call.func, call.args[:1], []) for call in self._code.calls("Trainer|Job")]
        found = self._code.inputs(calls, deep=True)[0].items()
        fractions = {name: text for name, text in found if FRACTION.fullmatch(text)}
        return _digests(fractions), _digests({name: text for name, text in found if "/" not in text})

    def of_training(self) -> dict[str, str]:
        """Return digests of all values behind the loss, the seed and the Trainer's arguments."""
        return _digests(self._code.inputs(self._code.training(), deep=True)[0])

    def variables(self) -> list[str]:
        """Return the environment variables that are set, and from which those values were made."""
        nodes = self._code.inputs(self._code.training(), deep=True)[1]
        return sorted({str(node.value) for node in nodes if isinstance(node, ast.Constant)} & set(os.environ))

    def has_call(self, pattern: str) -> bool:
        return bool(self._code.calls(pattern))

    def renews_seed(self) -> bool:
        """Whether each start may get another seed, as from the clock or the count of restarts."""
        nodes = self._code.inputs(self._code.calls(SEEDING), deep=True)[1]
        words = [_callee(node) for node in nodes if isinstance(node, ast.Call)]
        words += [str(node.value) for node in nodes if isinstance(node, ast.Constant)]
        return any(map(PASSING.fullmatch, words))

    def unseeded_draw(self) -> str:
        """Return the function that has drawn a DataLoader's data from a generator without a seed, or ""."""
        lacks_seed = torch.initial_seed() >= SYSTEM_SEED
        code = _Code(self._frames, follows_calls=lacks_seed)  # every recovery waits for this
        seeds = code.calls(SEEDING)
        for call in code.inputs(code.calls(r"\w*DataLoader"), deep=True)[1]:
            if not isinstance(call, ast.Call) or any(word.arg == "generator" for word in call.keywords):
                continue
            if _callee(call) == "default_rng" and not (call.args or call.keywords) and code.has_run(call):
                return ast.unparse(call.func)
            if (drawn := DRAW.fullmatch(ast.unparse(call.func))) and code.has_run(call):
                own = [seed for seed in seeds if _seeds(seed, drawn[1])]
                sees_seeding = lacks_seed or (own if drawn[1] == "torch" else seeds)
                if sees_seeding and all(code.precedes(call, seed) for seed in own):
                    return drawn[0]
        return ""


def _variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the local variables of ``frame``, and leave nothing behind that would outlast their ``del``."""
    names = frame.f_locals
    found = dict(names)
    # Before Python 3.13 the frame keeps ``names`` as a copy. That is also what locals() returns, so it must
    # stay if anybody but the frame, this variable and the call below holds it.
    is_copy = sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and sys.getrefcount(names) <= 3:
        code = frame.f_code
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            names.pop(name, None)  # others, which ``exec`` has added, exist nowhere else
        # This writes nothing back. It marks the copy as unused, or any trace function would fill it again.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)
    return found


class _Code:
    """The syntax trees of the files that ``frames`` run, the innermost first, and if it ``follows_calls``
    also of the script's modules that these call.

    modules:  the global variables of each tree
    running:  the calls that the frames are in
    """

    def __init__(self, frames: list[FrameType], follows_calls: bool) -> None:
        self.modules: dict[ast.AST, dict[str, Any]] = {}
        self.running: list[ast.Call] = []
        self._trees: dict[str, ast.AST] = {}  # by the name of the file
        self._frames: dict[ast.AST, list[FrameType]] = {}
        self._parents: dict[ast.AST, ast.AST] = {}
        self._calls: list[ast.Call] = []
        self._defined: dict[tuple[ast.AST, str], ast.FunctionDef] = {}
        self._sources: dict[tuple[ast.AST, str], list[tuple[Name, ast.expr]]] = {}
        for frame in frames:
            tree = self._read(frame.f_code.co_filename, frame.f_globals)
            self._frames.setdefault(tree, []).append(frame)
            place = inspect.getframeinfo(frame, 0).positions
            end = place and (place.end_lineno, place.end_col_offset)
            self.running += [call for call in self._calls if _end(call) == end and self._top(call) is tree]
        for call in self._calls if follows_calls else ():  # the list grows meanwhile
            if len(self._parents) < MOST_NODES and (home := self._home(call, _name(call.func))[0]):
                self._read(home["__file__"], home)
        for node in self._parents:
            for scope, name, source in self._assignments(node):
                owner = self._owner(scope, name, binds=True)
                self._sources.setdefault((owner, name[0]), []).append((name, source))

    def _read(self, file: str, variables: dict[str, Any]) -> ast.AST:
        if file in self._trees:
            return self._trees[file]
        tree = _parsed(file)
        parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
        self._trees[file] = tree
        self.modules[tree] = variables
        self._parents |= parents
        self._calls += sorted((node for node in parents if isinstance(node, ast.Call)), key=_end)
        for node, parent in parents.items():
            if isinstance(node, ast.FunctionDef):
                named = parent if node.name == "__init__" and isinstance(parent, ast.ClassDef) else node
                self._defined[tree, named.name] = node
        return tree

    def _home(self, node: ast.AST, name: Name) -> tuple[dict[str, Any], str]:
        """If ``name`` at ``node`` is a function or class of the script, return the variables of its module
        and its name there."""
        for scope in (self.scope(node), self._top(node)) if name else ():
            if type(value := self.value(scope, name)) is FunctionType or issubclass(type(value), type):
                home = getattr(sys.modules.get(value.__module__), "__dict__", {})
                if home.get("__file__") and is_own_module(value.__module__, home["__file__"]):
                    return home, value.__name__
        return {}, ""

    def _called(self, call: ast.Call) -> ast.FunctionDef | None:
        home, name = self._home(call.func, _name(call.func))
        tree = self._trees.get(home.get("__file__", ""))
        return self._defined.get((tree, name) if tree else (self._top(call.func), _callee(call)))

    def _top(self, node: ast.AST) -> ast.AST:
        return [node, *self.around(node)][-1]

    def calls(self, pattern: str) -> list[ast.Call]:
        return [call for call in self._calls if re.fullmatch(pattern, _callee(call))]

    def training(self) -> list[ast.Call]:
        return [*self.calls(TRAINING.pattern), *self.running]

    def is_in_loop(self) -> bool:
        return any(isinstance(outer, _LOOPS) for call in self.running for outer in self.around(call))

    def around(self, node: ast.AST) -> Iterator[ast.AST]:
        while node in self._parents:
            node = self._parents[node]
            yield node

    def scope(self, node: ast.AST) -> ast.AST:
        return next((outer for outer in self.around(node) if isinstance(outer, _FUNCTIONS)), self._top(node))

    def precedes(self, one: ast.expr, other: ast.expr) -> bool:
        return self.scope(one) is self.scope(other) and _end(one) < _end(other)

    def has_run(self, node: ast.expr, depth: int = MOST_PARTS) -> bool:
        """Whether ``node`` has certainly run, and not in a dataset's method that reads a sample."""
        if self._conditions(node, deep=False):
            return False
        scope = self.scope(node)
        if frame := self._frame(scope):
            return node.lineno <= frame.f_lineno
        if scope in self.modules:
            return True
        name = getattr(scope, "name", "")
        if name == "__init__":
            name = getattr(self._parents[scope], "name", "")
        return bool(depth and name) and any(self.has_run(call, depth - 1) for call in self.calls(name))

    def value(self, scope: ast.AST, name: Name) -> Any:
        stack = self._frames.get(self._top(scope), [])
        frames = [frame for frame in stack if frame.f_code.co_name.endswith(("comp>", "genexpr>"))]
        tables = [_variables_of(frame) for frame in (*frames, self._frame(scope)) if frame]
        tables += [self.modules.get(scope, {})]
        found: Any = next((table[name[0]] for table in tables if name[0] in table), _UNKNOWN)
        for part in name[1:]:  # statically, since a property may do anything
            is_item = issubclass(type(found), dict) and part in found
            found = found[part] if is_item else inspect.getattr_static(found, part, _UNKNOWN)
        return found

    def inputs(self, calls: Iterable[ast.Call], deep: bool) -> tuple[dict[str, str], list[ast.AST]]:
        """Return the values that reach ``calls`` by name, and the expressions on the way. A value that the
        script has computed already is followed further only if the search is ``deep``."""
        waiting: list[tuple[ast.AST, Name]] = []
        for call in calls:
            # The arguments of the script's own function count where that function uses them.
            called = self._called(call) if isinstance(call.func, ast.Name) else None
            parts = [] if called and called.name != "__init__" else [*call.args, *call.keywords]
            receiver = [call.func] if deep and isinstance(call.func, ast.Attribute) else []
            waiting += [(part, ()) for part in (*parts, *receiver, *self._conditions(call, deep))]
        values, seen = {}, dict[tuple[ast.AST, Name], None]()
        while waiting:
            node, rest = item = waiting.pop()
            if item in seen or len(rest) > MOST_PARTS:
                continue
            seen[item] = None
            if not (name := _name(node)):
                waiting += [(part, ()) for part in _operands(node)]
                continue
            seen |= {(part, ()): None for part in ast.walk(node) if isinstance(part, ast.Constant)}
            name += rest
            scope = self._owner(self.scope(node), name)
            known = self._sources.get((scope, name[0]), [])
            sources = [(own, source) for own, source in known if own[: len(name)] == name[: len(own)]]
            value = self.value(scope, name)
            frame = self._frame(scope)
            # A name that is assigned further down holds what an earlier trial has left in it.
            is_final = value is not _UNKNOWN and not any(
                frame and self.scope(source) is scope and source.lineno >= frame.f_lineno
                for _, source in sources
            )
            if is_final:
                values[_label(self.modules[self._top(scope)], name)] = _text(value)
            home, there = self._home(node, name)
            if tree := self._trees.get(home.get("__file__", "")):
                sources += [(name, source) for _, source in self._sources.get((tree, there), [])]
            if deep or not is_final or inspect.isfunction(value):
                for own, source in sources:
                    waiting += [
                        (source, name[len(own) :]),
                        *((test, ()) for test in self._conditions(source, deep)),
                    ]
        return values, [node for node, _ in seen]

    def _assignments(self, node: ast.AST) -> Iterator[tuple[ast.AST, Name, ast.expr]]:
        """Yield the scope, the name and the source of each value that ``node`` binds."""
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    yield from ((self.scope(node), *pair) for pair in _unpacked(target, value))
            case ast.AugAssign() | ast.AnnAssign() | ast.NamedExpr() if node.value is not None:
                yield from ((self.scope(node), *pair) for pair in _unpacked(node.target, node.value))
            case ast.For() | ast.comprehension():
                # A step depends on nothing that the Trainer does not know.
                value = node.target if ".steps(" in ast.unparse(node.iter) else node.iter
                yield from ((self.scope(node), *pair) for pair in _unpacked(node.target, value))
            case ast.withitem(context_expr=value, optional_vars=ast.expr() as target):
                yield from ((self.scope(node), *pair) for pair in _unpacked(target, value))
            case ast.Return(value=ast.expr() as value) | ast.Yield(value=ast.expr() as value):
                function = self.scope(node)
                named = outer if isinstance(outer := self._parents[function], ast.ClassDef) else function
                yield self.scope(named), (getattr(named, "name", ""),), value
            case ast.Call() if called := self._called(node):
                names = [argument.arg for argument in called.args.args if argument.arg != "self"]
                yield from ((called, (name,), value) for name, value in zip(names, node.args, strict=False))
                yield from ((called, (word.arg,), word.value) for word in node.keywords if word.arg)
            case ast.Call(func=ast.Attribute(value=changed, attr="load_state_dict" | "append" | "update")):
                yield from (
                    (self.scope(node), name, value) for value in node.args if (name := _name(changed))
                )

    def _owner(self, scope: ast.AST, name: Name, binds: bool = False) -> ast.AST:
        """Return the scope that has the variable ``name``, as it is used in ``scope``."""
        while not binds and isinstance(scope, _FUNCTIONS) and (scope, name[0]) not in self._sources:
            if name[0] in [argument.arg for argument in (*scope.args.args, *scope.args.kwonlyargs)]:
                break
            scope = self.scope(scope)
        return self._parents.get(scope, scope) if name[0] == "self" else scope  # all methods share it

    def _frame(self, scope: ast.AST) -> FrameType | None:
        name = "<module>" if scope in self.modules else getattr(scope, "name", "<lambda>")
        stack = self._frames.get(self._top(scope), [])
        return next((f for f in stack if name in f.f_code.co_qualname.split(".")[-2:]), None)

    def _conditions(self, node: ast.AST, deep: bool) -> list[ast.expr]:
        """Return the tests on which ``node`` depends; only if ``deep`` also those that have been passed."""
        passed = [] if deep else [outer for call in self.running for outer in self.around(call)]
        return [
            one.test
            for one in self.around(node)
            if isinstance(one, ast.If | ast.IfExp | ast.While) and one not in passed
        ]


def is_setting(text: str) -> bool:
    """Whether ``text`` is no time, id or path, which may be new at each start of one job."""
    return not (UNREAD.search(text) or "/" in text or os.path.isdir(text))


def _parsed(file: str) -> ast.AST:
    try:  # only the cache has the cell of a notebook
        text = Path(file).read_bytes() if os.path.exists(file) else "".join(linecache.getlines(file))
        return ast.parse(text)
    except (OSError, SyntaxError, ValueError):  # it is being edited
        return ast.parse("")


def _is_in_loop(frame: FrameType) -> bool:
    loops = (node for node in ast.walk(_parsed(frame.f_code.co_filename)) if isinstance(node, _LOOPS))
    return any(loop.lineno <= frame.f_lineno <= (loop.end_lineno or 0) for loop in loops)


def _name(node: ast.AST) -> Name:
    match node:
        case ast.Name(id=name):
            return (name,)
        case (
            ast.Attribute(value=owner, attr=part) | ast.Subscript(value=owner, slice=ast.Constant(str(part)))
        ):
            return (*outer, part) if (outer := _name(owner)) else ()
    return ()


def _label(module: Mapping[str, Any], name: Name) -> str:
    return ".".join((module.get("__name__", ""), *name)).removeprefix("__main__.")


def _unpacked(target: ast.expr, value: ast.expr) -> Iterator[tuple[Name, ast.expr]]:
    if isinstance(target, ast.Tuple | ast.List):
        values = value.elts if isinstance(value, ast.Tuple) else []
        for at, part in enumerate(target.elts):
            yield from _unpacked(part, values[at] if len(values) == len(target.elts) else value)
    elif name := _name(target):
        yield name, value
    elif isinstance(target, ast.Subscript | ast.Attribute | ast.Starred):
        yield from _unpacked(target.value, value)


def _operands(node: ast.AST) -> Iterable[ast.AST]:
    if isinstance(node, ast.keyword) and node.arg in PLACING_KEYWORDS:
        return []
    if isinstance(node, ast.Call) and _callee(node) in PLACING:
        return [node.func] if _callee(node) in ("to", "cuda") else []
    return ast.iter_child_nodes(node)


def _callee(call: ast.Call) -> str:
    return getattr(call.func, "attr", "") or getattr(call.func, "id", "")


def _end(node: ast.expr) -> tuple[int, int]:
    return node.end_lineno or 0, node.end_col_offset or 0


def _seeds(call: ast.Call, library: str) -> bool:
    """Whether ``call`` may seed the global generator of ``library``. A helper such as ``set_seed`` may."""
    own = ast.unparse(call.func).partition(".")[0]
    return own not in ("torch", "np", "numpy", "random") or library.startswith(own)


def _text(value: Any, whole: bool = False, depth: int = MOST_PARTS) -> str:
    """Return text for a plain value that is the same in every process, or "". A table of settings counts
    only if the ``whole`` value is asked for, since it may also hold the time of the start."""
    if value is None or isinstance(value, int | float | str | os.PathLike):
        return repr(value)
    if inspect.isroutine(value) or inspect.isclass(value):
        return getattr(value, "__qualname__", "")
    if type(value).__module__ == "torch.nn.modules.loss":
        return repr([type(value), *(_text(one) for key, one in vars(value).items() if key != "training")])
    if whole and (dataclasses.is_dataclass(value) or isinstance(value, Namespace | SimpleNamespace)):
        value = getattr(value, "__dict__", {})
    if whole and isinstance(value, dict):
        value = list(value.items())
    if depth and isinstance(value, tuple | list):
        return repr([_text(one, whole, depth - 1) for one in value[:MOST_ITEMS]])
    return repr(value.item()) if type(value).__module__ == "numpy" and getattr(value, "ndim", 1) == 0 else ""


def _digests(texts: Mapping[str, str]) -> dict[str, str]:
    return {name: f"{zlib.crc32(text.encode()):08x}" for name, text in sorted(texts.items()) if text}
