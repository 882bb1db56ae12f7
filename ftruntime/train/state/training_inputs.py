"""Follows what a script's source reads (``source_reads``) to the values that it has now."""

import ast
import contextlib
import inspect
import random
from argparse import Namespace
from collections import ChainMap, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.overrides import TorchFunctionMode

from ftruntime.train.model.bucket_groups import local
from ftruntime.train.torch_internals import BatchNorm, tree_leaves

from .reachable import (
    INTERNAL_ATTRIBUTES,
    MOST_OBJECTS,
    PLAIN,
    _is_foreign,
    _is_own_class,
    _is_own_code,
    inside,
    own_frames,
)
from .source_reads import OF_THE_JOB, SAVING, TRAINING, Chain, Reads, body_of, loop_at, source_of

GENERATORS: Final = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
VALUES: Final = (int, float, str, type(None), np.generic, np.ndarray, Tensor, LRScheduler, *GENERATORS)
NAMESPACES: Final = (Namespace, SimpleNamespace)
COPYING: Final = ("clone", "__deepcopy__", "to", "cpu", "float", "cat", "stack", "numpy", "tolist", "item")
_MISSING: Final = object()


class _CopyRecorder(TorchFunctionMode):
    """Records the storage addresses of the tensors that are copied while it is active."""

    def __init__(self) -> None:
        self.sources: set[int] = set()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in COPYING:
            self.sources |= {memory_of(one) for one in tree_leaves(args[:1]) if isinstance(one, Tensor)}
        return func(*args, **(kwargs or {}))


class TrainingInputs:
    """Finds the script's values that its loop, ``model`` and ``hooks`` can bring into an update or a file.
    Those that the objects in ``saved`` hold are left out.

    updated, compared:  the names of the values that ``Reads`` has found to be so
    stepped:            the names of the schedulers whose ``step`` is called
    is_rough:           whether some source is missing, so that all which that code names was taken
    """

    def __init__(self, model: nn.Module, hooks: Mapping[str, object], saved: Iterable[object]) -> None:
        self._model, self._hooks = model, hooks
        self._own_modules = set(model.modules())
        self._saved = list(saved)
        self._objects: list[Any] = [one for one in self._saved if not isinstance(one, dict)]
        for one in self._saved:
            self._saved += vars(one).get("_schedulers", ()) if isinstance(one, LRScheduler) else ()
        self._reads: dict[object, Reads] = {}
        self._training: dict[CodeType, bool] = {}
        self.updated: set[str] = set()
        self.compared: set[str] = set()
        self.stepped: set[str] = set()
        self.is_rough = False

    def find(self, in_state: Iterable[object]) -> dict[str, Any]:
        """Return the numbers, strings, tensors, generators and lengths by name, except for those within the
        objects ``in_state``. Call it within the loop."""
        self._begin(())
        for one in self._saved:  # a ``state_dict`` of the script may collect its variables
            if isinstance(one, dict) or _is_own_class(type(one)):
                self._follow((name := f"state {id(one)}", ".state_dict"), {name: one})
        saved = {place for place, _ in self._search().values()} - {None}
        self._begin([*self._saved, *in_state, torch.default_generator])
        frames = own_frames()
        # What only starts the script may have no source, as under ``python -c`` and ``mp.spawn``.
        if frames and source_of(frames[0][0]):
            frames = [frame for frame in frames if source_of(frame[0])]
        for code, line, variables in frames:
            self._read((code, line), code, variables, partial(loop_at, code, line))
        self._waiting.append(("model", None, self._model))
        for name, hook in self._hooks.items():
            self._call(name, hook, with_result=name == "lr")
        found = self._search().items()
        return {
            name: value for name, (place, value) in found if place not in saved or isinstance(value, Tensor)
        }

    def copied_by_state_dicts(self) -> set[int]:
        """Return the addresses of the tensors that are saved although a ``state_dict`` has only a copy."""
        recorder = _CopyRecorder()
        with recorder:
            for one in self._objects:
                one.state_dict()
        return recorder.sources

    def _begin(self, exempt: Iterable[object]) -> None:
        self._exempt = {id(one) for one in exempt}
        self._seen: dict[object, object] = {}  # it keeps the objects alive, so that no other gets the same id
        self._waiting: deque[tuple[str, object, Any]] = deque()  # a name, the place of the value, the value
        self._modules: list[tuple[str, nn.Module]] = []

    def _search(self) -> dict[str, tuple[object, Any]]:
        found: dict[str, tuple[object, Any]] = {}
        while (self._waiting or self._modules) and len(self._seen) + len(found) < MOST_OBJECTS:
            if not self._waiting:  # only now is it known which attributes the script reads
                self._take_attributes()
                continue
            name, place, value = self._waiting.popleft()
            kind = type(value)
            if id(value) in self._exempt or id(value) in self._seen:
                continue
            if issubclass(kind, VALUES) or (issubclass(kind, Iterator) and not _is_own_class(kind)):
                found.setdefault(name, (place, value))
                continue
            self._seen[id(value)] = value
            if issubclass(kind, nn.Module):
                self._modules.append((name, value))
                self._waiting += [(f"{name}.{key}", None, one) for key, one in value._modules.items()]
                for hook in (*value._forward_pre_hooks.values(), *value._forward_hooks.values()):
                    self._call(name, hook)
                if _is_own_class(kind):
                    self._follow((name, ".forward"), {name: value})
            elif kind in (FunctionType, MethodType, partial):
                self._call(name, value)
            elif not issubclass(kind, (*PLAIN, ModuleType)) and (not _is_foreign(kind) or kind in NAMESPACES):
                with contextlib.suppress(RuntimeError):  # another thread has changed a container
                    self._waiting += [
                        (key, (id(value), key[len(name) :]), one) for key, one in inside(name, value)
                    ]
                if kind in (list, deque):
                    found.setdefault(f"{name} (its length)", ((id(value), len), len(value)))
        self._begin(())  # or the script could not free its variables
        return found

    @property
    def attributes(self) -> set[str]:
        """The attributes that training reads, of any object."""
        return set[str]().union(*(reads.attributes for reads in self._reads.values()))

    def _take_attributes(self) -> None:
        read = self.attributes
        for name, module in self._modules:
            bases = type(module).__mro__
            is_own = all(_is_own_class(kind) for kind in bases[: bases.index(nn.Module)])
            public = (key for key in vars(module) if key[0] != "_")
            keys = sorted(set(read & vars(module).keys() if is_own else public) - INTERNAL_ATTRIBUTES)
            self._waiting += [(f"{name}.{key}", (id(module), f".{key}"), vars(module)[key]) for key in keys]
            if module not in self._own_modules:
                # While it trains, BatchNorm does not use its statistics.
                buffers = {} if isinstance(module, BatchNorm) and module.training else module._buffers
                self._waiting += [
                    (f"{name}.{key}", None, one) for key, one in (module._parameters | buffers).items()
                ]
        self._modules = []

    def _call(self, name: str, function: Any, with_result: bool = True) -> None:
        """Follow what a call of ``function`` reads."""
        if type(function) is partial:
            self._waiting += [(name, None, one) for one in (function.args, function.keywords) if with_result]
            self._call(name, function.func, with_result)
            return
        if type(function) not in (FunctionType, MethodType) and _is_own_class(type(function)):
            function = _resolve((name, ".__call__"), {name: function})[2]
        plain, variables = _opened(function)
        if plain is None:
            return
        code = plain.__code__
        if not _is_own_code(plain.__globals__):  # a library's function may wrap one of the script
            for key, inner in variables.maps[0].items():
                if type(inner) is FunctionType and _is_own_code(inner.__globals__):
                    self._call(key, inner, with_result)
            return
        names = (
            {code.co_varnames[0]: name.rpartition(".")[0]}
            if type(function) is MethodType and code.co_argcount
            else {}
        )
        self._read((code, with_result), code, variables, partial(body_of, code), with_result, names)

    def _read(
        self,
        key: object,
        code: CodeType,
        variables: Mapping[str, Any],
        statements: Callable[[], list[ast.stmt]],
        with_result: bool = True,
        names: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """Follow what ``statements`` of ``code`` read of its ``variables``. ``names`` renames some."""
        if key not in self._reads:
            self._reads[key] = self._reads_of(statements(), variables, with_result)
            if not source_of(code):
                self.is_rough = True
                self._reads[key].live = [
                    (one,) for one in (*code.co_names, *code.co_varnames, *code.co_freevars)
                ]
        reads = self._reads[key]
        for chain in reads.live:
            name = self._follow(chain, variables, names.get(chain[0]))
            if any(chain[: len(one)] == one for one in reads.updated):
                self.updated.add(name)
            if chain in reads.compared:
                self.compared.add(name)

    def _reads_of(self, statements: list[ast.stmt], variables: Mapping[str, Any], with_result: bool) -> Reads:
        modules = {name for name, value in variables.items() if issubclass(type(value), ModuleType)}
        return Reads(statements, partial(self._trains, variables), modules, with_result)

    def _trains(self, variables: Mapping[str, Any], called: Chain) -> bool:
        """Return whether a call trains or saves, by itself or in the script's functions."""
        name = called[-1].lstrip(".")
        length, _, value = _resolve(called, variables)
        plain, inner = _opened(value)
        if plain is None or name in SAVING or not _is_own_code(plain.__globals__):
            is_job = not length or type(value).__module__.startswith(("ftruntime", "fthsdp"))
            return name in TRAINING | SAVING or (name in OF_THE_JOB and is_job)
        if (code := plain.__code__) not in self._training:
            self._training[code] = False  # it may call itself
            self._training[code] = self._reads_of(body_of(code), inner, False).trains
        return self._training[code]

    def _follow(self, chain: Chain, variables: Mapping[str, Any], root: str | None = None) -> str:
        """Queue the value to which ``chain`` leads, and return its name."""
        length, place, value = _resolve(chain, variables, self._exempt)
        name = "".join((root or chain[0], *chain[1:length]))
        if issubclass(type(value), LRScheduler) and chain[length:] == (".step",):
            self.stepped.add(name)
        key = (id(value.__func__), id(value.__self__)) if type(value) is MethodType else None
        if length and not (key and key in self._seen):
            self._seen[key] = value
            self._waiting.append((name, place, value))
        return name


def memory_of(tensor: Tensor) -> int:
    """Return the address of the storage of a plain, dense tensor, and 0 for any other."""
    shard = local(tensor)
    if type(shard) not in (Tensor, nn.Parameter) or shard.layout != torch.strided or shard.is_meta:
        return 0
    if shard.is_inference() or shard.is_quantized or shard.is_nested:
        return 0
    return shard.untyped_storage().data_ptr()


def _resolve(
    chain: Chain, variables: Mapping[str, Any], ends: Container[int] = ()
) -> tuple[int, object, Any]:
    """Follow ``chain`` through the script's objects, without running their code, up to one whose id is in
    ``ends``. Return how many of its parts were found, the place of the last, and its value."""
    if chain[0] not in variables:
        return 0, None, None
    place: object = chain[0]
    value = variables[chain[0]]
    for length, part in enumerate(chain[1:], 1):
        found = _MISSING if id(value) in ends else _member(value, part)
        if found is _MISSING:
            return length, place, value
        place, value = (id(value), part), found
    return len(chain), place, value


def _member(owner: Any, part: str) -> Any:
    kind, key = type(owner), part[1:]
    if issubclass(kind, VALUES):
        return _MISSING
    if issubclass(kind, nn.Module) and key in vars(owner)["_modules"]:
        return vars(owner)["_modules"][key]
    method = inspect.getattr_static(kind, key, None) if part[0] == "." and _is_own_class(kind) else None
    method = method.fget if type(method) is property else method
    if type(method) is FunctionType and (plain := _opened(method)[0]) and _is_own_code(plain.__globals__):
        return MethodType(method, owner)
    if issubclass(kind, nn.Module):
        return _MISSING if key in INTERNAL_ATTRIBUTES else vars(owner).get(key, _MISSING)
    if _is_foreign(kind) and kind not in NAMESPACES:
        return _MISSING
    return next((value for name, value in inside("", owner) if name == part), _MISSING)


def _opened(function: Any) -> tuple[FunctionType | None, ChainMap[str, Any]]:
    """Return the function within a method and its decorators, and the variables that it has before a call."""
    plain = function.__func__ if type(function) is MethodType else function
    while type(plain) is FunctionType and type(vars(plain).get("__wrapped__")) is FunctionType:
        plain = vars(plain)["__wrapped__"]
    if type(plain) is not FunctionType:
        return None, ChainMap()
    code, own = plain.__code__, {}
    for name, cell in zip(code.co_freevars, plain.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it has no value yet
            own[name] = cell.cell_contents
    if type(function) is MethodType and code.co_argcount:
        own[code.co_varnames[0]] = function.__self__
    hidden = {*code.co_varnames, *code.co_cellvars}
    return plain, ChainMap(own, {name: one for name, one in plain.__globals__.items() if name not in hidden})
