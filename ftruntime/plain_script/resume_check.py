"""Stops a restarted script without a Trainer that starts over, before it overwrites its own checkpoints.

    at its first optimizer step                                        the script
    -----------------------------------------------------------------  ---------------------------------
    the optimizer's own count is higher than at the first start        has resumed
    its weights are in a file that it has read, and wrote in training  has resumed
    rank 0 has resumed                                                 has resumed
    it has read what ``--resume`` names, or has saved at most once     is in doubt, with ``--resume``
    anything else                                                      is stopped, as torchrun ends the job

Before its first step a script may tidy up, so such files are kept, and put back if it is stopped.

One that is in doubt trains on, since that step may have been a warm-up, or a probe's. The files that it
replaces or deletes are kept, and it is stopped at the first checkpoint unless it has read what it was given.
"""

import atexit
import contextlib
import datetime
import mmap
import os
import re
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NoReturn

from ..health import step_count
from ..system.after_import import when_imported
from ._kept_files import INDEX, KeptFiles
from .file_watch import watch_files
from .names import DRAFT
from .recorder import Resumed

COMPILERS: Final = ("torch._inductor", "torch._dynamo", "torch._functorch", "triton")  # they keep caches
SAMPLE: Final = 16  # elements of a parameter that are sought in files
RANK_0_S: Final = 600.0  # for which the others wait for its verdict
PUT_BACK_S: Final = 0.5  # for the other ranks, which the launcher kills when this one exits
KEY: Final = "fthsdp/resumes"


class ResumeCheck:
    """Finds out whether this rank continues the ``earlier`` work, and reports that through ``counter``.
    ``given`` is the checkpoint that ``--resume`` has named for this start, if the job ``has_option``."""

    def __init__(
        self,
        earlier: step_count.Earlier,
        counter: step_count.StepCounter,
        given: Resumed | None = None,
        has_option: bool = False,
    ) -> None:
        self.is_watching = True
        self._has_option = has_option or given is not None
        self._given = given
        self._earlier = earlier
        self._counter = counter
        self._variables = dict(os.environ)
        self._restarted_at = step_count.file_time()
        self._is_guarding = earlier.must_resume
        self._is_decided = False
        self._read: list[Path] = []
        self._binaries: set[Path] = set()  # those of the kept files that may be checkpoints, unlike logs
        self._kept = KeptFiles()

    def start(self) -> None:
        watch_files(self)
        os.register_at_fork(after_in_child=self._forked)
        atexit.register(self._exiting)
        step_count.watch_until_joined(self)
        when_imported("torch", self._watch_optimizers)

    def remove(self) -> None:
        self.is_watching = False
        self._is_decided = True
        self._kept.discard()

    def _forked(self) -> None:
        self.is_watching &= self._is_decided  # a worker would never learn the verdict, and may save
        self._kept = KeptFiles()

    def _exiting(self) -> None:
        """Settle the kept files of a script that ends before its first step."""
        self.is_watching = False
        if self._is_decided:
            return
        # It may have resumed with nothing left to train, and have saved its result. Or it trains without
        # torch.optim, and then its newer checkpoints must stay even if it fails.
        may_have_saved = not self._earlier.has_stepped or (self._read and not hasattr(sys, "last_value"))
        if may_have_saved and any(map(os.path.exists, self._binaries)):
            _say(f"the script has replaced files without a step; the earlier ones are in {self._kept.folder}")
        else:  # a new log may hold its error
            self._kept.put_back(but=filter(os.path.exists, self._kept.copies.keys() - self._binaries))

    # -- files ---------------------------------------------------------------------------------

    def _is_earlier_work(self, path: Path) -> bool:
        try:
            found = path.stat()
        except OSError:
            return False
        if not (stat.S_ISREG(found.st_mode) and found.st_size) or path.parts[1] in ("dev", "proc", "sys"):
            return False
        if not self._earlier.since <= found.st_mtime < self._restarted_at or "__pycache__" in path.parts:
            return False
        return not any(module.startswith(COMPILERS) for module in step_count.callers())

    def will_read(self, path: Path) -> None:
        is_needed = not self._is_decided or (self._given is not None and self._given.knows(path))
        if not is_needed or path in self._read or not self._is_earlier_work(path):
            return
        if _is_binary(path):
            self._read.append(path)
        elif path.name.endswith("config.json"):  # from_pretrained opens the weights beside it in native code
            self._read += filter(self._is_earlier_work, path.parent.glob("*.safetensors"))

    def will_store_tensors(self) -> None:
        if self._counter.count.step:
            self._counter.note(has_written=True)

    def will_remove(self, path: Path) -> None:
        if self._is_guarding and not path.is_symlink():
            for file in [path, *path.rglob("*")]:
                self.will_replace(file, is_rewritten=False)

    def will_replace(self, path: Path, is_rewritten: bool = True) -> None:
        if not (self._is_guarding and self._is_earlier_work(path)) or DRAFT.search(path.name):
            return
        is_binary = _is_binary(path)
        if is_binary and self._is_decided and self._ignores_checkpoint():
            self._stop(f"it has not read its checkpoint, and is about to replace or delete {path}")
        try:
            self._kept.keep(path, is_rewritten)
        except OSError as error:
            if is_binary and path.exists() and (self._is_decided or not self._read):
                self._stop(f"it is about to replace or delete {path}, which cannot be kept ({error})")
            return
        if is_binary and not self._binaries:  # nothing can be said after SIGKILL
            _say(
                f"the restarted script replaces or deletes {path}; unless it is seen to resume, "
                f"such files stay in {self._kept.folder}, where {INDEX} lists them"
            )
        self._binaries.update([path] * is_binary)

    # -- the first step ------------------------------------------------------------------------

    def _watch_optimizers(self) -> None:
        def before_step(optimizer: Any, args: object, kwargs: object) -> None:
            if not self._is_decided:
                sys.modules["torch"].compiler.disable(self._decide)(optimizer)

        sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(before_step)

    def _decide(self, optimizer: Any) -> None:
        if step_count.STATE_MAKER in step_count.callers():
            return
        self._is_decided = True
        earlier, count = self._earlier, step_count.own_count(optimizer)
        self._counter.note(began=count or 0)  # a compiled step cannot
        has_resumed = not earlier.has_stepped or (count or 0) > earlier.began
        read = [self._kept.copies.get(path, path) for path in self._read]
        if not has_resumed and not count and (loaded_at := _written_at(optimizer, read)):
            self._counter.note(loaded_at=loaded_at)
            has_resumed = True
        has_read = self._given is not None and not self._ignores_checkpoint()
        has_resumed |= has_read and bool(count)  # a second optimizer may have a low count
        if not (self._is_guarding and earlier.has_stepped) or self._agree(has_resumed):
            self.remove()
        elif not (has_read or (self._has_option and earlier.saves <= 1)):  # it may save to an object store
            self._stop(f"it begins at step {count} again" if count else "it has loaded nothing that it saved")
        elif self._binaries and self._ignores_checkpoint():
            self._stop(f"it has begun anew, and has replaced {min(self._binaries)}, which is put back")

    def _ignores_checkpoint(self) -> bool:
        return self._given is not None and not any(map(self._given.knows, self._read))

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

    def _stop(self, finding: str) -> NoReturn:
        """Exit without an exception, for which the script might have a handler that saves."""
        self.is_watching = False
        self._counter.note(starts_over=True)
        self._kept.put_back()
        _say(f"ConfigError: the restarted script does not resume: {finding}")
        time.sleep(PUT_BACK_S)
        os._exit(1)


def _say(line: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, os.fsencode(line + "\n"))


def _is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return re.search(rb"^\x80|\0", file.read(4096)) is not None  # a pickle begins with 0x80


def _written_at(optimizer: Any, files: list[Path]) -> float:
    """Return when the newest of ``files`` was written if they hold the optimizer's weights, or
    else 0. torch.save, DCP, safetensors, NumPy and pickle all store a tensor's bytes as they are."""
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
