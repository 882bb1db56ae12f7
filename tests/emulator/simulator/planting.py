"""A server of the simulator that plants bugs in imported modules, so that none needs a process of its own."""

import ast
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from emulator.simulator.server import serve

Change = Callable[[], object]


@cache
def planting(name: str, source: str) -> list[Change]:
    """Return the changes that let the module ``name`` behave like ``source``. Raises ValueError unless that
    differs from its own only in the bodies of functions and methods, and in constants."""
    if (module := sys.modules.get(name)) is None:
        return [partial(_plant_at_import, name, source)]
    code = compile(source, inspect.getfile(module), "exec", dont_inherit=True)
    old, new = (ast.parse(text).body for text in (inspect.getsource(module), source))
    return list(_changes(module, module, code, old, new))


def _plant_at_import(name: str, source: str) -> None:
    """Importing the module now could take seconds, for torch."""
    loader_class: Any = SourceFileLoader
    plain = loader_class.get_code

    def get_code(loader: SourceFileLoader, wanted: str) -> Any:
        return loader.source_to_code(source, loader.path) if wanted == name else plain(loader, wanted)

    loader_class.get_code = get_code


def _changes(
    module: ModuleType, owner: Any, code: CodeType, old: list[ast.stmt], new: list[ast.stmt]
) -> Iterator[Change]:
    inner = {one.co_name: one for one in code.co_consts if isinstance(one, CodeType)}
    for before, after in zip(old, new, strict=True):
        if ast.dump(before) == ast.dump(after):
            continue
        match before, after:
            case ast.ClassDef(body=was), ast.ClassDef(name=name, body=body):
                yield from _changes(module, vars(owner)[name], inner[name], was, body)
            case ast.FunctionDef(args=had), ast.FunctionDef(name=name, args=has) if ast.dump(had) == ast.dump(
                has
            ):
                member = vars(owner)[name]
                function = getattr(member, "fget", None) or getattr(member, "func", member)  # of a property
                yield partial(setattr, inspect.unwrap(function), "__code__", inner[name])
            case _, ast.Assign([ast.Name(name)], value):
                yield partial(_assign, module, owner, name, value)
            case _, ast.AnnAssign(ast.Name(name), value=ast.expr() as value) if owner is module:
                yield partial(_assign, module, owner, name, value)
            case _:
                raise ValueError(
                    f"line {after.lineno} of {module.__name__} is no function's body or constant"
                )


def _assign(module: ModuleType, owner: Any, name: str, expression: ast.expr) -> None:
    """Set a constant of ``owner``, also in the modules that have imported it."""
    before = getattr(owner, name)
    value = eval(ast.unparse(expression), vars(module))
    package = module.__name__.partition(".")[0]
    for holder in [owner, *(one for key, one in sys.modules.items() if key.startswith(package))]:
        if name in vars(holder) and vars(holder)[name] is before:
            setattr(holder, name, value)


def planted_bugs(sources):
    changes = [change for name, source in sources.items() for change in planting(name, source)]

    @contextmanager
    def planted():
        for change in changes:
            change()
        yield

    return planted()


serve(sys.argv[1], planted_bugs)
