"""Stops a restarted script without a Trainer that starts over, before it overwrites its own checkpoints.

    at its first optimizer step                                        the script
    -----------------------------------------------------------------  ---------------------------------
    the optimizer's own count is higher than at the first start        has resumed
    its weights are in a file that it has read, and wrote in training  has resumed
    the optimizer is restored, and it has not been saved since         goes on, but may overwrite nothing
    anything else, unless rank 0 goes on                               is stopped

It is stopped sooner if it is about to replace or delete a binary file of that training. Scripts that resume
rewrite logs and settings too, so text files are put back instead.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import gc
import mmap
import os
import re
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NoReturn

from .after_import import when_imported
from .copies import callers, joiners_in_script, watch_until_joined
from .step_count import STATE_MAKER, Earlier, StepCounter, file_time, own_count

TEXT_BYTES: Final = 64 << 20  # of text files, which are kept in memory
SAMPLE: Final = 16  # elements of a parameter that are sought in files
RANK_0_S: Final = 600.0  # for which the others wait for its verdict
PUT_BACK_S: Final = 0.5  # for the other ranks, which the launcher kills when this one exits
KEY: Final = "fthsdp/resumes"
EVENTS: Final = frozenset(
    "open os.remove os.rename os.truncate shutil.rmtree os.system subprocess.Popen".split()
)
COMPILERS: Final = ("torch._inductor", "torch._dynamo", "torch._functorch", "triton")  # they keep caches
DELETES: Final = re.compile(r"""(^|[\s;&|'"/])rm[\s'"]""")
DRAFT: Final = re.compile(r"[._-](tmp|temp|partial|incomplete)$")  # what an interrupted save has left
# These open files in native code, which raises no audit event. The columns are the module, the function, the
# position and name of its path, and how it opens that.
NATIVE: Final = (
    ("torch", "save", 1, "f", os.O_WRONLY),
    ("safetensors.torch", "serialize_file", 1, "filename", os.O_WRONLY),
    ("safetensors.torch", "safe_open", 0, "filename", os.O_RDONLY),
)


class ResumeCheck:
    """Finds out whether this rank continues the ``earlier`` work, and reports that through ``counter``."""

    def __init__(self, earlier: Earlier, counter: StepCounter) -> None:
        self._earlier = earlier
        self._counter = counter
        self._variables = dict(os.environ)
        self._restarted_at = file_time()
        self._is_watching = True
        self._is_guarding = earlier.must_resume
        self._is_decided = False
        self._inside = threading.local()  # the check opens files too
        self._read: list[Path] = []
        self._texts: dict[Path, bytes] = {}

    def start(self) -> None:
        sys.addaudithook(self._audit)
        # A worker would never learn the verdict, and may be the one that saves.
        os.register_at_fork(after_in_child=lambda: setattr(self, "_is_watching", False))
        watch_until_joined(self)
        when_imported("torch", self._watch_optimizers)
        for module, *function in NATIVE:
            when_imported(module, functools.partial(self._watch_function, module, *function))

    def remove(self) -> None:
        self._is_watching = False  # an audit hook cannot be removed
        self._is_decided = True
        self._texts = {}

    # -- files ---------------------------------------------------------------------------------

    def _watch_function(self, module: str, name: Any, position: Any, keyword: Any, flags: Any) -> None:
        original: Callable[..., object] | None = getattr(sys.modules[module], name, None)
        if original is None:
            return

        @functools.wraps(original, updated=())
        def watched(*args: Any, **kwargs: Any) -> object:
            self._audit("open", (args[position] if position < len(args) else kwargs.get(keyword), "", flags))
            return original(*args, **kwargs)

        watched.__module__ = module  # or it could not be pickled for a worker
        setattr(sys.modules[module], name, watched)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_watching or event not in EVENTS or getattr(self._inside, "is_set", False):
            return
        self._inside.is_set = True
        try:
            with contextlib.suppress(OSError, ValueError):  # the script's own call will raise it
                self._see(event, arguments)
        finally:
            self._inside.is_set = False

    def _see(self, event: str, arguments: tuple[Any, ...]) -> None:
        target = arguments[event in ("os.rename", "subprocess.Popen")]
        if event in ("os.system", "subprocess.Popen"):
            if self._is_guarding and not self._is_decided and DELETES.search(str(target)):
                self._stop_unless_loaded("it is about to run rm")
            return
        if not isinstance(target, str | bytes | os.PathLike):
            return
        path = Path(os.fsdecode(target)).absolute()
        if event == "shutil.rmtree":
            for file in path.rglob("*"):
                self._will_replace(file)
        elif event != "open":
            if not path.is_symlink():
                self._will_replace(path)
        elif not arguments[2] & (os.O_WRONLY | os.O_TRUNC):
            self._will_read(path)
        elif not arguments[2] & (os.O_APPEND | os.O_EXCL):
            self._will_replace(path)

    def _is_earlier_work(self, path: Path) -> bool:
        try:
            found = path.stat()
        except OSError:
            return False
        if not (stat.S_ISREG(found.st_mode) and found.st_size) or path.parts[1] in ("dev", "proc", "sys"):
            return False
        if not self._earlier.since <= found.st_mtime < self._restarted_at or "__pycache__" in path.parts:
            return False
        return not any(module.startswith(COMPILERS) for module in callers())

    def _will_read(self, path: Path) -> None:
        if self._is_decided or path in self._read or not self._is_earlier_work(path):
            return
        if _is_binary(path):
            self._read.append(path)
        elif path.name.endswith("config.json"):  # from_pretrained opens the weights beside it in native code
            self._read += filter(self._is_earlier_work, path.parent.glob("*.safetensors"))

    def _will_replace(self, path: Path) -> None:
        if not (self._is_guarding and self._is_earlier_work(path)) or DRAFT.search(path.name):
            return
        if _is_binary(path) or path.stat().st_size + sum(map(len, self._texts.values())) > TEXT_BYTES:
            self._stop_unless_loaded(f"it is about to replace or delete {path}")
        else:
            self._texts[path] = path.read_bytes()

    def _stop_unless_loaded(self, finding: str) -> None:
        """A script may evaluate and save between its load and its first step, as nanoGPT does."""
        optim = sys.modules.get("torch.optim") if self._read else None
        optimizers = [one for one in gc.get_objects() if optim and optim.Optimizer in type(one).__mro__]
        if any(_written_at(optimizer, self._read) for optimizer in optimizers):
            self._is_guarding = False
        else:
            self._stop(finding)

    # -- the first step ------------------------------------------------------------------------

    def _watch_optimizers(self) -> None:
        def before_step(optimizer: Any, args: object, kwargs: object) -> None:
            if not self._is_decided:
                sys.modules["torch"].compiler.disable(self._decide)(optimizer)

        sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(before_step)

    def _decide(self, optimizer: Any) -> None:
        if STATE_MAKER in callers():
            return
        self._is_decided = True
        earlier, count = self._earlier, own_count(optimizer)
        self._counter.note(began=count or 0)  # a compiled step cannot
        has_resumed = not earlier.has_stepped or (count or 0) > earlier.began
        if not has_resumed and not count and (loaded_at := _written_at(optimizer, self._read)):
            self._counter.note(loaded_at=loaded_at)
            has_resumed = True
        is_restored = bool(optimizer.state) if count is None else 0 < count == earlier.began
        repeats = not has_resumed and is_restored and not earlier.has_saved
        if earlier.must_resume and not self._agree(has_resumed or repeats or not self._is_guarding):
            self._stop(f"it begins at step {count} again" if count else "it has loaded nothing that it saved")
        if not (repeats and self._is_guarding):
            self.remove()

    def _agree(self, goes_on: bool) -> bool:
        """Return whether this rank or rank 0 ``goes_on``: rank 0 may load alone, and broadcast."""
        variables = self._variables
        is_first = variables["RANK"] == "0"
        if variables["WORLD_SIZE"] == "1" or (goes_on and not is_first):
            return goes_on
        with contextlib.suppress(RuntimeError):
            store = sys.modules["torch"].distributed.TCPStore(
                variables["MASTER_ADDR"],
                int(variables["MASTER_PORT"]),
                timeout=datetime.timedelta(seconds=RANK_0_S),
            )
            if is_first:
                store.set(KEY, str(goes_on))
            return bool(store.get(KEY) == b"True")
        return goes_on

    def _stop(self, finding: str) -> None:
        if not self._earlier.has_stepped and joiners_in_script():  # it has not reached its Trainer yet
            self.remove()
        else:
            self._exit(finding)

    def _exit(self, finding: str) -> NoReturn:
        """Exit without an exception, for which the script might have a handler that saves."""
        self._is_watching = False
        self._counter.note(starts_over=True)
        for path, text in self._texts.items():
            with contextlib.suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(text)
        with contextlib.suppress(OSError):
            os.write(2, os.fsencode(f"ConfigError: the restarted script does not resume: {finding}\n"))
        time.sleep(PUT_BACK_S)
        os._exit(1)


def _is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return re.search(rb"^\x80|\0", file.read(4096)) is not None  # a pickle begins with 0x80


def _written_at(optimizer: Any, files: list[Path]) -> float:
    """Return when the newest of ``files`` was written if they hold the optimizer's weights, or else 0.
    torch.save, DCP, safetensors, NumPy and pickle all store a tensor's bytes as they are."""
    with contextlib.suppress(Exception):  # the tensors are the script's, and may be of any class
        samples = list(_samples(optimizer)) if files else []
        if samples and all(any(_holds(file, forms) for file in files) for forms in samples):
            return max(file.stat().st_mtime for file in files)
    return 0.0


def _samples(optimizer: Any) -> Iterator[list[bytes]]:
    """Yield the first elements of a few trained parameters, in each precision that holds them exactly."""
    torch = sys.modules["torch"]
    trained = [one for group in optimizer.param_groups for one in group["params"] if one.requires_grad]
    for index in sorted({0, len(trained) // 2, len(trained) - 1}):
        tensor = trained[index].detach()
        tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        first = tensor.as_strided((min(SAMPLE, tensor.numel()),), (1,)).cpu()
        forms = (first.to(dtype) for dtype in (first.dtype, torch.float32, torch.bfloat16, torch.float16))
        if (first != first.round()).any():  # zeros and ones, as of a new layer, are in any file
            yield [bytes(form.view(torch.uint8).tolist()) for form in forms if (form == first).all()]


def _holds(path: Path, forms: list[bytes]) -> bool:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        return any(content.find(form) >= 0 for form in dict.fromkeys(forms))
