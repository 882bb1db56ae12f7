"""Takes the fingerprint of an experiment, and compares two: their arguments, files and variables."""

import contextlib
import hashlib
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from ftruntime.checkpoints.inventory import READ_VARIABLE, variable_digests
from ftruntime.checkpoints.job_note import (
    ARGUMENTS,
    EXPORT,
    OUTPUT_DIR,
    RANKS,
    SEED,
    VARIABLE,
    WEIGHTS,
    Description,
)
from ftruntime.protocol.description import CHOSEN_SEED, Program, differing
from ftruntime.protocol.redaction import digested

from .table import Change

MOST_FILE_BYTES: Final = 1 << 20
_CACHED_SCANS: Final = 1 << 14  # each Trainer of a sweep scans the same files, which takes 0.1 s a megabyte
_OF_COMMAND: Final = ARGUMENTS, VARIABLE, OUTPUT_DIR, EXPORT
# Most other JSON files hold results or progress, which change while the experiment stays.
SETTINGS_NAME: Final = re.compile(
    r"(?i)(\.(ya?ml|toml|gin|ini|cfg)|(conf|configs?/|setting|param|arg|hyper|recipe)[^/]*\.json)$"
)
# These count as source if an argument names one.
SETTINGS_FILES: Final = (".yaml", ".yml", ".toml", ".json", ".gin", ".ini", ".cfg", ".py")
_QUOTED_PATH: Final = re.compile(
    rb"""["']([\w./-]+\.(?:ya?ml|toml|gin|ini|cfg|json))["'](?!, *["'][wa][bt]?["']|\)\.write_)"""
)
_HYDRA_CONFIG: Final = re.compile(rb"""config_path=["']([\w./-]+)["'],\s*config_name=["']([\w/-]+)["']""")
_OF_THE_HOST: Final = re.compile(
    r"^(NCCL|GLOO|CUDA|OMP|MKL|TRITON|PYTORCH|GROUP|ROLE)_|CACHE|^(PATH|PWD|USER)$"
)
# As in ``env_float("PENALTY")``, ``environ.setdefault("PENALTY", "0")`` and ``"PENALTY" in os.environ``.
_HELPER_VARIABLE: Final = re.compile(rb"""(?<!set|del|put)env[\w.]*\(\s*["']([A-Z][A-Z\d_]+)["']""")
_TESTED_VARIABLE: Final = re.compile(rb"""["'](\w+)["'] (?:not )?in (?:os\.)?environ""")
_SET_VARIABLE: Final = re.compile(rb"""environ\[["'](\w+)["']]\s*=(?!=)""")
_COMMENT: Final = re.compile(rb"""(?m)^[ \t]*(#.*)?\r?\n|[ \t]+#[^'"\n]*$""")


def digest(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=4).hexdigest()


def small_file(path: Path) -> bytes | None:
    """Return the content of a file that may be a part of an experiment, unless it is unreadable or large."""
    with contextlib.suppress(OSError, ValueError):
        if path.is_file() and path.stat().st_size <= MOST_FILE_BYTES:
            return path.read_bytes()
    return None


@lru_cache(_CACHED_SCANS)
def found_in(text: bytes, pattern: re.Pattern[bytes]) -> list[Any]:
    return pattern.findall(text)


@lru_cache(_CACHED_SCANS)
def digests_of_file(content: bytes) -> str:
    """Return the digests of a file with and without its comments. If either stays, the file is unchanged."""
    return f"{digest(content)} {digest(_COMMENT.sub(b'', content))}"


def variables_in(sources: Collection[bytes]) -> dict[str, str]:
    """Return digests of the environment variables that ``sources`` name, and do not set themselves."""
    texts = [text for text in sources if b"env" in text]
    read, assigned = (
        {name.decode() for text in texts for pattern in patterns for name in found_in(text, pattern)}
        for patterns in ((READ_VARIABLE, _HELPER_VARIABLE, _TESTED_VARIABLE), (_SET_VARIABLE,))
    )
    # A scratch folder or a tracker's id with the Slurm job's id in it is new in each job of a chain.
    job = os.environ.get("SLURM_JOB_ID", "")
    names = (name for name in read - assigned if not _OF_THE_HOST.search(name))
    lasting = (name for name in names if len(job) < 4 or job not in os.environ.get(name, ""))
    return {f"{VARIABLE} {name}": text for name, text in variable_digests(lasting)}


def given_files(arguments: Sequence[str]) -> list[Path]:
    """Return the files of settings that ``arguments`` name. argparse reads further ones from ``@FILE``."""
    names = (word.rpartition("=")[2] for word in arguments)
    return [Path(name.lstrip("@")) for name in names if name.endswith(SETTINGS_FILES) or name.startswith("@")]


def named_settings(sources: Collection[bytes], home: Path) -> Iterator[Path]:
    """Yield where the files of settings may lie that ``sources`` name, which are started in ``home``."""
    names = {name for text in sources for name in found_in(text, _QUOTED_PATH)}
    names |= {b"%s/%s.yaml" % parts for text in sources for parts in found_in(text, _HYDRA_CONFIG)}
    for name in map(bytes.decode, names):
        if SETTINGS_NAME.search(name):
            yield from (Path(name).absolute(), (home / name).absolute())


def slurm_attempt() -> dict[str, str]:
    """Return this process's Slurm job, with its count of requeues."""
    job = os.environ.get("SLURM_CLUSTER_NAME"), os.environ.get("SLURM_JOB_ID")
    return {f"Slurm job {job}": str(int(os.environ.get("SLURM_RESTART_COUNT") or 0))} if job[1] else {}


def slurm_jobs(attempts: Mapping[str, str]) -> list[str]:
    """Return the ids of the Slurm jobs among ``attempts``."""
    return [key.split("'")[-2] for key in attempts if key.startswith("Slurm job (")]


def is_slurm_chain() -> bool:
    """Whether this Slurm job has waited for another. An array's tasks share that, and are no chain."""
    return bool(os.environ.get("SLURM_JOB_DEPENDENCY")) and not os.environ.get("SLURM_ARRAY_JOB_ID")


def restarts(attempts: Mapping[str, str], earlier: Mapping[str, str]) -> bool:
    """Whether ``attempts`` are later ones of a Slurm job or torchrun agent in ``earlier``."""
    return bool(differing(attempts, earlier))


def differences(own: Description, theirs: Description, may_resize: bool) -> dict[str, Change]:
    """Return the kind of everything in which two starts without a launcher differ. If the job ``may_resize``,
    another number of ranks excuses its settings."""
    ours, stored = (one.settings | one.values | one.hints | one.command for one in (own, theirs))
    names = differing(ours, stored)
    if may_resize and RANKS in names:
        names = [name for name in names if name not in own.settings | own.values]
    found = {name: Change.COMMAND if name.startswith(_OF_COMMAND) else Change.SETTINGS for name in names}
    if SEED in found:
        found[SEED] = Change.SEED if max(int(ours[SEED]), int(stored[SEED])) < CHOSEN_SEED else Change.WEIGHTS
    if differing(own.weights, theirs.weights):
        found[WEIGHTS] = Change.WEIGHTS
    for name in differing(files := own.files or {}, then := theirs.files or {}):
        if set(files[name].split()).isdisjoint(then[name].split()):
            found[name] = Change.SOURCE if name.endswith(".py") else Change.SOURCE | Change.SETTINGS
    return found


def edits(own: Program, theirs: Program) -> dict[str, Change]:
    """Return the same for two launches. Their Trainers compare the settings themselves."""
    names = differing(own.files | own.inputs, theirs.files | theirs.inputs)
    if not theirs.inputs:  # up to release 0.11
        changed = (f"{VARIABLE} {name}" for name in differing(own.variables, theirs.variables))
        names += filter(own.inputs.get, changed)
    if own.main and theirs.main and own.main != theirs.main:
        names.append("the script")
    if digested(own.arguments).split() != digested(theirs.arguments).split():
        names.append(ARGUMENTS)
    return {name: Change.COMMAND if name.startswith(_OF_COMMAND) else Change.SOURCE for name in names}
