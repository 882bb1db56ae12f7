"""Shows which files a script is about to read, write or delete. It imports no torch."""

from __future__ import annotations

import atexit
import contextlib
import functools
import glob
import os
import re
import shlex
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from .after_import import when_imported
from .copies import callers
from .script_saves._recorder import SaveRecorder, path_in
from .step_count import StepCounter

TENSOR_FILE: Final = re.compile(rb"PK|\x80|.{7}\0\{|\x89HDF|\x93NUMPY", re.DOTALL)  # the third is safetensors
EVENTS: Final = frozenset(
    "open os.remove os.rename os.truncate shutil.rmtree os.system subprocess.Popen".split()
)
COMPILERS: Final = ("torch._inductor", "torch._dynamo", "torch._functorch", "triton")  # they keep caches
DELETES: Final = re.compile(r"""(^|[\s;&|'"/])rm[\s'"]""")
ANEW: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
# These open files in native code, which raises no audit event. The columns are the module, the function, the
# position and name of its path, and how it opens that.
NATIVE: Final = (
    ("torch", "save", 1, "f", ANEW),
    ("safetensors.torch", "serialize_file", 1, "filename", ANEW),
    ("safetensors.torch", "safe_open", 0, "filename", os.O_RDONLY),
)
_inside: Final = threading.local()  # a watch opens files too


class FileWatch(ABC):
    """Tells its subclass of Python's file functions, ``torch.save``, safetensors and ``rm``, before they
    act. An OSError or a ValueError there is ignored, since the script's call will raise it."""

    def __init__(self) -> None:
        self._is_watching = True  # an audit hook cannot be removed

    def start(self) -> None:
        sys.addaudithook(self._audit)
        for module, *function in NATIVE:
            when_imported(module, functools.partial(self._watch_function, module, *function))

    @abstractmethod
    def _will_replace(self, path: Path) -> None:
        """``path`` is about to be overwritten in place."""

    @abstractmethod
    def _will_remove(self, path: Path) -> None:
        """The file or folder ``path`` is about to be deleted, or another renamed to it."""

    def _will_run(self, command: Any) -> None:
        if DELETES.search(str(command)):
            for path in named_in(command):
                self._will_remove(path)

    def _will_read(self, path: Path) -> None:
        return

    def _will_store_tensors(self) -> None:
        return

    def _watch_function(self, module: str, name: Any, position: Any, keyword: Any, flags: Any) -> None:
        original: Callable[..., object] | None = getattr(sys.modules[module], name, None)
        if original is None:
            return

        @functools.wraps(original, updated=())
        def watched(*args: Any, **kwargs: Any) -> object:
            self._audit("open", (args[position] if position < len(args) else kwargs.get(keyword), "", flags))
            if flags & os.O_WRONLY:
                self._will_store_tensors()
            return original(*args, **kwargs)

        watched.__module__ = module  # or it could not be pickled for a worker
        setattr(sys.modules[module], name, watched)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_watching or event not in EVENTS or getattr(_inside, "is_set", False):
            return
        _inside.is_set = True
        try:
            with contextlib.suppress(OSError, ValueError):
                self._see(event, arguments)
        finally:
            _inside.is_set = False

    def _see(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.system", "subprocess.Popen"):
            self._will_run(arguments[event == "subprocess.Popen"])
            return
        if (path := path_in(event, arguments)) is None:
            return
        if event not in ("open", "os.truncate"):
            self._will_remove(path)
        elif event == "os.truncate":
            self._will_replace(path)
        elif not arguments[2] & (os.O_WRONLY | os.O_TRUNC):
            self._will_read(path)
        elif not arguments[2] & (os.O_APPEND | os.O_EXCL):
            self._will_replace(path)


def is_compilers_call() -> bool:
    return any(module.startswith(COMPILERS) for module in callers())


def record_saves(folder: Path, counter: StepCounter) -> None:
    """Show the same file operations to a recorder, by which ``--resume`` finds the newest checkpoint."""
    recorder = SaveRecorder(folder, counter)

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if not (event == "open" and getattr(_inside, "is_set", False)):
            recorder.audit(event, arguments)

    sys.addaudithook(audit)
    os.register_at_fork(after_in_child=recorder.forget)
    atexit.register(recorder.exiting)
    counter.on_note = recorder.noted

    def wrap(module: str, name: str, position: int, keyword: str) -> None:
        if (original := getattr(sys.modules[module], name, None)) is None:
            return

        @functools.wraps(original, updated=())
        def recorded(*args: Any, **kwargs: Any) -> object:
            def save(target: Any) -> object:
                if position < len(args):
                    return original(*args[:position], target, *args[position + 1 :], **kwargs)
                return original(*args, **kwargs | {keyword: target})

            if position >= len(args) and keyword not in kwargs:
                return original(*args, **kwargs)
            target = args[position] if position < len(args) else kwargs[keyword]
            return recorder.native_save(
                save, args[0] if args else kwargs.get("obj"), target, module == "torch"
            )

        recorded.__module__ = module  # or it could not be pickled for a worker
        setattr(sys.modules[module], name, recorded)

    for module, name, position, keyword, flags in NATIVE:
        if flags == ANEW:
            when_imported(module, functools.partial(wrap, module, name, position, keyword))


def named_in(command: Any) -> list[Path]:
    """Return the existing paths among the words of a shell command, or of a list of arguments."""
    parts = [command] if isinstance(command, str | bytes) else command
    words = [word for part in parts for word in shlex.split(os.fsdecode(part).replace(";", " "))]
    patterns = [os.path.expanduser(os.path.expandvars(word)) for word in words]
    return [Path(name).absolute() for pattern in patterns for name in glob.glob(pattern)]
