"""Shows which files a script is about to read, write or delete. It imports no torch."""

import atexit
import contextlib
import functools
import glob
import os
import re
import shlex
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol

from ..health.step_count import StepCounter
from ..system.after_import import when_imported
from .recorder import SaveRecorder, path_in

EVENTS: Final = frozenset(
    "open os.remove os.rename os.truncate shutil.rmtree os.system subprocess.Popen".split()
)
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
Call = Callable[[Any], object]  # of a native function, on the path or file that it is given


class Watcher(Protocol):
    is_watching: bool  # an audit hook cannot be removed

    def will_read(self, path: Path) -> None: ...

    def will_replace(self, path: Path) -> None:
        """``path`` is about to be overwritten in place."""

    def will_remove(self, path: Path) -> None:
        """The file or folder ``path`` is about to be deleted, or another renamed to it."""

    def will_store_tensors(self) -> None: ...


def watch_files(watcher: Watcher) -> None:
    """Tell ``watcher`` of Python's file functions, ``torch.save``, safetensors and ``rm``, before they act.
    An OSError or a ValueError there is ignored, since the script's call will raise it."""

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if not watcher.is_watching or event not in EVENTS or getattr(_inside, "is_set", False):
            return
        _inside.is_set = True
        try:
            with contextlib.suppress(OSError, ValueError):
                _tell(watcher, event, arguments)
        finally:
            _inside.is_set = False

    def around(call: Call, content: Any, target: Any, module: str, flags: int) -> object:
        audit("open", (target, "", flags))
        if flags == ANEW:
            watcher.will_store_tensors()
        return call(target)

    sys.addaudithook(audit)
    _wrap_native(around)


def _tell(watcher: Watcher, event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("os.system", "subprocess.Popen"):
        command = arguments[event == "subprocess.Popen"]
        for named in _named_in(command) if DELETES.search(str(command)) else ():
            watcher.will_remove(named)
    elif (path := path_in(event, arguments)) is None:
        return
    elif event not in ("open", "os.truncate"):
        watcher.will_remove(path)
    elif event == "open" and not arguments[2] & (os.O_WRONLY | os.O_TRUNC):
        watcher.will_read(path)
    elif event == "os.truncate" or not arguments[2] & (os.O_APPEND | os.O_EXCL):
        watcher.will_replace(path)


def record_saves(folder: Path, counter: StepCounter) -> None:
    """Show the same file operations to a recorder, by which ``--resume`` finds the newest checkpoint."""
    recorder = SaveRecorder(folder, counter)

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if not (event == "open" and getattr(_inside, "is_set", False)):
            recorder.audit(event, arguments)

    def around(call: Call, content: Any, target: Any, module: str, flags: int) -> object:
        return (
            recorder.native_save(call, content, target, module == "torch") if flags == ANEW else call(target)
        )

    sys.addaudithook(audit)
    os.register_at_fork(after_in_child=recorder.forget)
    atexit.register(recorder.exiting)
    counter.on_note = recorder.noted
    _wrap_native(around)


def _wrap_native(around: Callable[[Call, Any, Any, str, int], object]) -> None:
    """Have each function of ``NATIVE`` run through ``around(call, content, target, module, flags)``."""

    def wrap(module: str, name: str, position: int, keyword: str, flags: int) -> None:
        if (original := getattr(sys.modules[module], name, None)) is None:
            return

        @functools.wraps(original, updated=())
        def wrapped(*args: Any, **kwargs: Any) -> object:
            def call(target: Any) -> object:
                if position < len(args):
                    return original(*args[:position], target, *args[position + 1 :], **kwargs)
                return original(*args, **kwargs | {keyword: target})

            if position >= len(args) and keyword not in kwargs:
                return original(*args, **kwargs)
            target = args[position] if position < len(args) else kwargs[keyword]
            return around(call, args[0] if args else kwargs.get("obj"), target, module, flags)

        wrapped.__module__ = module  # or it could not be pickled for a worker
        setattr(sys.modules[module], name, wrapped)

    for row in NATIVE:
        when_imported(row[0], functools.partial(wrap, *row))


def _named_in(command: Any) -> list[Path]:
    """Return the existing paths among the words of a shell command, or of a list of arguments."""
    parts = [command] if isinstance(command, str | bytes) else command
    words = [word for part in parts for word in shlex.split(os.fsdecode(part).replace(";", " "))]
    patterns = [os.path.expanduser(os.path.expandvars(word)) for word in words]
    return [Path(name).absolute() for pattern in patterns for name in glob.glob(pattern)]
