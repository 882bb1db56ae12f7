"""Makes a scratch folder, gives the variables that select it, and tells what has happened in it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import site
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from ftruntime.launch.hook import EARLY_HOOK
from ftruntime.launch.nodes.compile_caches import cache_folders
from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import masked
from ftruntime.system.native import cache_folder

from . import copy_commands, kernel, mirror
from .folder import GAP, KINDS, LOCK, MIRROR, NOTES, VARIABLE, Scratch

HOOKS: Final = "emulator.dry_run.scratch.hooks"
PACKAGES: Final = ("ftruntime", "emulator", "faultinject", "conformance", "fthsdp")
# For each library: the variable and the default name of its folder, and the caches in that. Trainers save
# their checkpoints beside those.
LIBRARY_CACHES: Final = (
    ("HF_HOME", "huggingface", ("hub", "datasets", "modules", "xet")),
    ("TORCH_HOME", "torch", ("hub",)),
)
CACHE_VARIABLES: Final = (
    *"HF_HUB_CACHE HF_DATASETS_CACHE HF_MODULES_CACHE HF_XET_CACHE HUGGINGFACE_HUB_CACHE".split(),
    *"TORCH_EXTENSIONS_DIR TRITON_CACHE_DIR".split(),
)
# Other libraries' folders work through the mirror, so what they gain ends with the run.
MIRRORED_VARIABLES: Final = re.compile(r"(XDG_\w+|HF|TORCH)_HOME|\w*CACHE\w*|MPLCONFIGDIR|WANDB_\w*DIR")
WHOLE_COPY_BYTES: Final = 1 << 30  # of a working folder, on a kernel that cannot protect it
COMMANDS: Final = "commands"  # in the temporary folder, and first on the script's PATH
# By whether the kernel has Landlock, and whether it holds system calls.
KERNEL_GAPS: Final = {
    (False, True): "This kernel has no Landlock, so io_uring and 32-bit programs could change your files",
    (True, False): "This system hides the writes of shells and native code, so a refused one is not named",
    (False, False): (
        "This kernel has no Landlock, so shells and native code could change your files by absolute paths, "
        "outside the working folder, and in its .git and virtual environments"
    ),
}


def plan(run: Path, project: Path, temporary: Path) -> Scratch:
    """Return the places of a run, and create the caches that they name. Raises ConfigError."""
    project = project.resolve()
    if project.is_relative_to("/dev"):
        raise ConfigError(f"a job may write to /dev, so {project} cannot be protected: test a copy elsewhere")
    users = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    compiled = cache_folders()
    caches = [cache_folder(), compiled["inductor"]]
    for variable, default, names in LIBRARY_CACHES:
        caches += [Path(os.environ.get(variable) or users / default, name).expanduser() for name in names]
    caches += [compiled["headers"].parent, *map(Path, filter(None, map(os.environ.get, CACHE_VARIABLES)))]
    for cache in caches:  # Landlock can only allow what exists
        with contextlib.suppress(OSError):
            cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    caches += [compiled["triton"], users / "torch_extensions"]
    code = [Path(__file__).parents[3] / name for name in PACKAGES]
    code += map(Path, (*site.getsitepackages(), site.getusersitepackages()))

    def real(folders: Sequence[Path]) -> list[str]:
        found = (folder.resolve() for folder in folders if os.path.isdir(folder))
        return [str(folder) for folder in dict.fromkeys(found) if not project.is_relative_to(folder)]

    places = str(run.resolve()), str(project), str(temporary.resolve())
    return Scratch(*places, real(caches), real(code), kernel.can_hold_calls())


def make(scratch: Scratch, command: Sequence[str]) -> None:
    """Mirror the user's folders for the script ``command``. Each host of a run may do so. Raises ConfigError
    and OSError."""
    project = Path(scratch.project)
    scripts = [Path(os.path.normpath(project / word)) for word in command if word.endswith(mirror.SCRIPTS)]
    filling = mirror.Filling(project, scratch.work, Path(scratch.run), scratch.shared, scripts)
    has_landlock = kernel.landlock_version() > 0
    is_bare = not (has_landlock or scratch.is_held)
    if is_bare and filling.whole_bytes(WHOLE_COPY_BYTES) > WHOLE_COPY_BYTES:
        raise ConfigError(
            f"this kernel cannot protect the files in {project}, and more than 1 GiB is too much to copy: "
            "run in a folder without your checkpoints and data, or on Linux 5.5 or newer"
        )
    scratch.root.mkdir(mode=0o700, parents=True, exist_ok=True)  # copies may come from a private folder
    with scratch.locked():
        mirror.make_way(scratch.root, project)
        filling.fill(is_whole=is_bare)
        for named in _folders_to_mirror(scratch, os.environ).values():
            if os.path.isdir(named) and not scratch.mirrored(named).exists():  # /home may not be listed
                mirror.make_way(scratch.root, Path(named).resolve().parent)
                mirror.link(scratch.mirrored(named), Path(named).resolve())
    if gap := KERNEL_GAPS.get((has_landlock, scratch.is_held)):
        scratch.note(GAP, gap)
    (commands := Path(scratch.temporary, COMMANDS)).mkdir(parents=True, exist_ok=True)
    for name in copy_commands.NAMES:
        if program := shutil.which(name):
            # Without -I and -S, the interpreter would first run the job's hook.
            words = [sys.executable, "-I", "-S", copy_commands.__file__, str(scratch.root / NOTES), program]
            (commands / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
            (commands / name).chmod(0o700)
    headers = cache_folders()["headers"].parent  # Inductor seeks them in TMPDIR
    mirror.link(Path(scratch.temporary, headers.name), headers)


def _folders_to_mirror(scratch: Scratch, users: Mapping[str, str]) -> dict[str, str]:
    return {"HOME": os.path.expanduser("~")} | {
        name: value
        for name, value in users.items()
        if MIRRORED_VARIABLES.fullmatch(name) and os.path.isabs(value)
        if os.path.realpath(value) not in scratch.caches
    }


def variables(scratch: Scratch, users: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that select ``scratch``, for a script that would have ``users``."""
    mirrored = {
        name: str(scratch.mirrored(real)) for name, real in _folders_to_mirror(scratch, users).items()
    }
    if os.path.isdir(cache_folders(users)["triton"]):  # see TORCHINDUCTOR_CACHE_DIR
        mirrored["TRITON_HOME"] = users.get("TRITON_HOME") or os.path.expanduser("~")
    return mirrored | {
        VARIABLE: json.dumps(scratch),
        EARLY_HOOK: HOOKS,
        "PWD": str(scratch.work),
        "TMPDIR": scratch.temporary,
        "PATH": os.pathsep.join([str(Path(scratch.temporary, COMMANDS)), users.get("PATH", os.defpath)]),
        # This cache stores absolute paths, which must be the same in the next run.
        "TORCHINDUCTOR_CACHE_DIR": str(cache_folders(users)["inductor"]),
        "WANDB_MODE": "offline" if users.get("WANDB_MODE") == "offline" else "disabled",
    }


class Notes(NamedTuple):
    """What has happened in a scratch folder.

    refused:  the paths outside to which the script would have written
    tried:    those that it would have opened for reading and writing
    dropped:  its uploads
    gaps:     a line for each thing that the kernel or the mirror could not do
    untested: its own tests that have read placeholders (``dry_run/user_tests.py``)
    """

    refused: Sequence[str] = ()
    tried: Sequence[str] = ()
    dropped: Sequence[str] = ()
    gaps: Sequence[str] = ()
    untested: Sequence[str] = ()

    def refusal(self, has_failed: bool) -> str:
        """Return the reason why the script was not tested, or ""."""
        if not (paths := [*self.refused, *(self.tried if has_failed else ())]):
            if has_failed or not self.untested:  # only a test with a real verdict fails
                return ""
            return (
                f"placeholders were read by {some([*self.untested])}, so no test that rests on that has a "
                "verdict; use smaller tensors, raise --compute-mib, or run it on a GPU"
            )
        return (
            f"it writes to {some(paths)}, outside the scratch folder, and that was refused; "
            "give it a relative path"
        )

    @property
    def lines(self) -> list[str]:
        """What a verdict must say besides."""
        dropped = [f"These uploads were dropped: {some([*self.dropped])}"] if self.dropped else []
        tried = [f"The script could only read {some([*self.tried])}"] if self.tried else []
        return [*dropped, *tried, *self.gaps]


def read_notes(run: Path) -> Notes:
    file = run / MIRROR / NOTES
    noted = [json.loads(line) for line in file.read_bytes().splitlines()] if file.exists() else []
    texts = ({masked(text) for of, text in noted if of == kind} for kind in KINDS)
    return Notes(*map(sorted, texts))


def keep_written(run: Path) -> Path | None:
    """Reduce the mirror in ``run`` to the files that the script has written. Return the folder that holds
    them all, or None if there are none."""
    root = run / MIRROR
    if not (root / LOCK).exists():
        return None
    began_unix_s = (root / LOCK).stat().st_mtime
    for name in (LOCK, NOTES):
        (root / name).unlink(missing_ok=True)
    written = mirror.prune(root, began_unix_s)
    for file in written:  # placeholders are zeros, however the script has stored them
        if file.stat().st_blocks * 512 > mirror.FILE_BYTES and shutil.which("fallocate"):
            subprocess.run(["fallocate", "--dig-holes", file], stderr=subprocess.DEVNULL, check=False)
    return Path(os.path.commonpath([file.parent for file in written])) if written else None
