"""Runs a script or ``-m MODULE`` in this process as Python would, and finds the libraries that it imports.

A library may be imported ahead of the program only if that makes no difference. Libraries read variables when
they are imported, so the search ends where the program changes its environment or ``sys.path``.
"""

import ast
import builtins
import functools
import os
import re
import runpy
import sys
import types
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Final

# Slow to import, and known to survive a fork.
LIBRARIES: Final = frozenset(
    (
        *"fthsdp ftruntime torch torchvision torchtitan torchdata numpy scipy pandas".split(),
        *"transformers datasets accelerate peft trl lightning pytorch_lightning diffusers timm".split(),
        *"wandb hydra omegaconf requests".split(),
    )
)
ALWAYS_LIBRARIES: Final = ("fthsdp", "ftruntime", "torch", "numpy")  # wherever they are installed
_LAZY_LIBRARIES: Final = ("fthsdp", "transformers", "diffusers")  # they import a name when it is first used
# These read the rank when they are imported, so only the torch that they import can be preloaded.
_LIGHTNING: Final = ("lightning", "pytorch_lightning", "lightning_fabric")
_COMPILER: Final = ("import torch._inductor.compile_fx", "import torch.utils.cpp_extension")
MOST_FILES: Final = 500  # of the program's own that are searched
MOST_INSTALLED_FILES: Final = 20  # of each installed package
# These variables are read when they are needed, and not by an import.
LATE_VARIABLES: Final = re.compile(
    r"(MASTER|NCCL|GLOO|WANDB|TOKENIZERS|CUBLAS)_\w+|PYTORCH_NVML_BASED_CUDA_CHECK|USE_LIBUV"
)
_CHANGING_CALL: Final = re.compile(
    r"(\w+\.)?(environ\.(setdefault|update|pop)|putenv|unsetenv|load_dotenv)|sys\.path\.\w+"
)


def home_of(command: Sequence[str]) -> Path:
    """Return the folder that Python puts first on ``sys.path`` for ``command``."""
    return Path.cwd() if command[0] == "-m" else Path(command[0]).resolve().parent


def run_main(command: Sequence[str]) -> None:
    """Run ``command`` as a new module ``__main__``. Its exceptions, also SystemExit, reach the caller."""
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main)["__builtins__"] = builtins  # exec would put a dict there
    sys.modules["__mp_main__"] = main  # spawned workers pickle the script's classes under this name
    if command[0] == "-m":
        sys.argv[:] = ["-m", *command[2:]]
        runpy._run_module_as_main(command[1])  # type: ignore[attr-defined]
        return
    sys.argv[:] = command
    path = Path(command[0]).absolute()
    main.__file__ = str(path)
    main.__loader__ = SourceFileLoader("__main__", str(path))
    exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(main))


def library_of(statement: str) -> str:
    """Return the top-level package that an import statement names."""
    return statement.split()[1].partition(".")[0]


class LibraryImports:
    """Finds, without running any code, which library imports of the script ``command`` and its own modules a
    fork server can preload. In installed packages it looks only for changes of the environment. If a
    function makes one, as ``rootutils.setup_root`` does, any call into that package counts as one.

    statements:  the imports of ``libraries`` that may be run ahead of the program, in its order
    complete:    whether the program was searched to its end, so that later imports may be run ahead too
    obstacle:    why it was not, or ""
    implied:     the imports that names such as ``fthsdp.Trainer`` and ``torch.compile`` will cause
    variables:   those of the ``LATE_VARIABLES`` that the program sets
    """

    def __init__(self, command: Sequence[str], libraries: Collection[str] = LIBRARIES) -> None:
        self._libraries = libraries
        self._home = home_of(command)
        self._program = command[1].partition(".")[0] if command[0] == "-m" else ""
        self.seen: set[str] = set()
        self._own_files = 0
        self._installed_files = Counter[str]()
        self._changers: set[str] = set()  # installed packages with such a function
        self._at_top: list[str] = []
        self._in_functions: list[str] = []  # these run at a time that the source does not show
        self.complete = True
        self.obstacle = ""
        self.implied: list[str] = []
        self.variables: set[str] = set()
        if command[0] == "-m":
            self._search_module(f"{command[1]}.__main__", self._at_top, is_program=True)
        else:
            self._search_file(command[0], "", self._at_top)
        self._heed_hydra()
        self.statements = list(dict.fromkeys(self._at_top + (self._in_functions if self.complete else [])))

    def _heed_hydra(self) -> None:
        """Hydra sets variables before it calls the script's function, and so before the imports there."""
        at_top, later = ({*map(library_of, found)} for found in (self._at_top, self._in_functions))
        loaded = {*at_top, "hydra", "omegaconf", *(ALWAYS_LIBRARIES if "torch" in at_top else ())}
        if self.complete and "hydra" in at_top | later and later - loaded:
            self._stop_for_change(
                "Hydra may change os.environ (hydra.job.env_set): import libraries outside of functions"
            )

    def _search_file(self, file: str, package: str, found: list[str] | None) -> None:
        """Scan ``file`` for environment changes, and append its library imports to ``found``. For a file of
        an installed package, ``found`` is None and no imports are collected."""
        if file in self.seen or not self.complete:
            return
        self.seen.add(file)
        self._own_files += found is not None
        try:
            stat = os.stat(file)
            nodes = _imports_and_changes(file, (stat.st_mtime_ns, stat.st_size))
        except OSError, SyntaxError, ValueError, RecursionError:  # the program will report it
            self._stop(f"{file} cannot be read")
            return
        self.complete = self._own_files <= MOST_FILES
        if not self.complete:
            self.obstacle = f"the script has over {MOST_FILES} files: name their package in FTHSDP_PRELOAD"
        packages: dict[str, str] = {}  # from which the file's names come
        for node, in_function, changes in nodes:
            if not self.complete:
                return
            if in_function and found is None:
                if changes:
                    self._changers.add(package.partition(".")[0] or Path(file).stem)
            elif isinstance(node, ast.Import | ast.ImportFrom):
                for alias in node.names:
                    origin = getattr(node, "module", None) or alias.name
                    packages[alias.asname or alias.name.partition(".")[0]] = origin.partition(".")[0]
                self._follow(node, package, self._in_functions if in_function else found)
            elif changes:
                self._stop_at(file, node)
            elif variable := _late_variable(node):
                self.variables.add(variable)
            elif isinstance(node, ast.Attribute) and found is not None:
                self._note_use(packages.get(_dotted(node.value), ""), node.attr)
            elif self._changers and found is not None and isinstance(node, ast.Call):
                may_come_first = not (in_function and self._at_top)
                if may_come_first and packages.get(_dotted(node.func).partition(".")[0]) in self._changers:
                    self._stop_at(file, node)

    def _note_use(self, package: str, name: str) -> None:
        """``name`` may also be an attribute of one of the package's classes, whose import just fails."""
        may_be_model = not package and name == "compile" and "torch" in map(library_of, self._at_top)
        if (package, name) == ("torch", "compile") or may_be_model:
            self.implied += _COMPILER
        elif package in _LAZY_LIBRARIES and self._is_library(package):
            self.implied.append(f"from {package} import {name}")

    def _stop_at(self, file: str, node: ast.AST) -> None:
        self._stop_for_change(
            f"{file}, line {getattr(node, 'lineno', 0)} may change os.environ or sys.path: do that outside "
            "the script, or name the package that does it in FTHSDP_PRELOAD"
        )

    def _stop_for_change(self, obstacle: str) -> None:
        self._stop(obstacle)

    def _stop(self, obstacle: str) -> None:
        self.complete = False
        self.obstacle = obstacle

    def _follow(self, node: ast.Import | ast.ImportFrom, package: str, found: list[str] | None) -> None:
        for alias in node.names:
            if isinstance(node, ast.Import):
                name = alias.name
                statement = f"import {name}"
            else:
                base = package.split(".")[: package.count(".") + 2 - node.level] if node.level else []
                module = ".".join(filter(None, [*base, node.module]))
                name = f"{module}.{alias.name}"
                statement = f"from {module} import {alias.name}"
            top = name.partition(".")[0]
            if found is None:
                if top == package.partition(".")[0]:
                    self._search_module(name, None)
            elif not self._is_library(top):
                self._search_module(name, found)
                if top in _LIGHTNING and self.complete and self._installed_files[top]:
                    found.append("import torch")
            elif self.complete:
                found.append(statement)

    def _is_library(self, name: str) -> bool:
        """Return whether ``name`` is one of the libraries to preload, and is not shadowed by a module beside
        the script or on PYTHONPATH."""
        if name in ALWAYS_LIBRARIES or name not in LIBRARIES or name not in self._libraries:
            return name in self._libraries
        listed = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        folders = [self._home, *(Path(path) for path in listed if path and not path.endswith("-packages"))]
        return not any((f / name / "__init__.py").exists() or (f / f"{name}.py").exists() for f in folders)

    def _search_module(self, name: str, found: list[str] | None, is_program: bool = False) -> None:
        """Scan the module ``name`` and its parent packages for library imports and environment changes."""
        top = name.partition(".")[0]
        for spec in () if top in sys.stdlib_module_names else _specs(name, [str(self._home), *sys.path]):
            file = spec.origin or ""
            if not file.endswith(".py") or file in self.seen:
                continue
            if "-packages/" not in file or is_program or top == self._program:
                self._search_file(file, spec.parent or "", found)
            elif self._installed_files[top] < MOST_INSTALLED_FILES or found is not None:
                self._installed_files[top] += 1
                self._search_file(file, spec.parent or "", None)


class _PastChanges(LibraryImports):
    def _stop_for_change(self, obstacle: str) -> None:
        """Search on, since nothing is preloaded."""


def end_of_preloading(command: Sequence[str], libraries: Collection[str], preloaded: Sequence[str]) -> str:
    """Return at which import of ``command`` the ``preloaded`` ones end, or "" if it imports no library."""
    wanted = _PastChanges(command, libraries).statements
    if left := [statement for statement in wanted if statement not in preloaded]:
        return f"before `{left[0]}`"
    return f"after `{preloaded[-1]}`" if preloaded else ""


class _AllImports(_PastChanges):
    def _follow(self, node: ast.Import | ast.ImportFrom, package: str, found: list[str] | None) -> None:
        if found is None:  # an installed package may make the Trainer
            self._at_top += [f"import {getattr(node, 'module', None) or one.name}" for one in node.names]
        super()._follow(node, package, found)


def own_files(command: Sequence[str]) -> list[Path]:
    """Return the source files of the program ``command`` that are not installed."""
    command = command[command[0] == "-u" :]
    seen = () if list(command) in ([], ["-m"]) else _AllImports(command).seen
    return sorted(Path(file) for file in seen if "-packages/" not in file)


def imports_fthsdp(command: Sequence[str]) -> bool:
    """Return whether the source of the program ``command`` shows that it uses fthsdp."""
    ours = ("fthsdp", "ftruntime")
    command = command[command[0] == "-u" :]
    if len(command) > 1 and command[0] in ("-m", "-c") and any(name in command[1] for name in ours):
        return True
    if list(command) in ([], ["-m"]):
        return False
    return any(library_of(statement) in ours for statement in _AllImports(command).statements)


@functools.lru_cache(maxsize=2 * MOST_FILES)
def _imports_and_changes(file: str, version: object) -> list[tuple[ast.AST, bool, bool]]:
    """Return (node, whether it is in a function, whether it changes the environment) for each import, call,
    attribute of a name and change of a variable in ``file``."""
    nodes = _in_source_order(ast.parse(Path(file).read_bytes()))
    return [
        (n, inside, changes and not _late_variable(n))
        for n, inside in nodes
        if (changes := _changes_environment(n))
        or isinstance(n, ast.Import | ast.ImportFrom | ast.Call)
        or (isinstance(n, ast.Attribute) and isinstance(n.value, ast.Name))
    ]


def _specs(name: str, path: list[str]) -> Iterator[ModuleSpec]:
    """Yield the specs of the parent packages of module ``name`` and then its own, as far as they exist."""
    parts = name.split(".")
    for count, part in enumerate(parts, 1):
        if not part or (spec := PathFinder.find_spec(part, path)) is None:
            return
        path = list(getattr(spec.submodule_search_locations, "_path", spec.submodule_search_locations) or ())
        yield ModuleSpec(".".join(parts[:count]), None, origin=spec.origin, is_package=bool(path))


def _in_source_order(tree: ast.AST) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each node, and whether it lies in a function."""
    stack = [(tree, False)]
    while stack:
        node, in_function = stack.pop()
        yield node, in_function
        inside = in_function or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        stack += [(child, inside) for child in reversed(list(ast.iter_child_nodes(node)))]


def _changes_environment(node: ast.AST) -> bool:
    """Return whether the AST ``node`` changes state that imports may read, such as ``os.environ``."""
    if isinstance(node, ast.Subscript | ast.Attribute | ast.Name) and not isinstance(node.ctx, ast.Load):
        target = _dotted(node.value if isinstance(node, ast.Subscript) else node)
        return target.rpartition(".")[2] == "environ" or target in ("sys.path", "sys.modules")
    return isinstance(node, ast.Call) and _CHANGING_CALL.fullmatch(_dotted(node.func)) is not None


def _late_variable(node: ast.AST) -> str:
    """Return which of the ``LATE_VARIABLES`` the AST ``node`` changes, or ""."""
    keys = [node.slice] if isinstance(node, ast.Subscript) else getattr(node, "args", ())
    if not (keys and _changes_environment(node)):
        return ""
    name = str(keys[0].value) if isinstance(keys[0], ast.Constant) else ""
    if _dotted(keys[0]).startswith("wandb.env."):  # as wandb itself spells them
        name = _dotted(keys[0]).replace("wandb.env.", "WANDB_")
    return name if LATE_VARIABLES.fullmatch(name) else ""


def _dotted(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""
