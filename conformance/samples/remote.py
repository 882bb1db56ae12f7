"""Reads a source in processes set up as other ranks, and finds the setting that makes a sample differ."""

import os
import pkgutil
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

from conformance.broken import Broken, Misuse
from conformance.processes import Process, ProcessFailed, Unsendable, packed, results
from ftruntime.data import SampleId

from .dataset import as_source
from .reads import sample

READ_S: Final = 40.0
FOLDER: Final = "PWD"


def resolved(maker: str) -> Any:
    """Import and return the object that ``maker`` names as MODULE:NAME. Raises Misuse if that fails."""
    try:
        return pkgutil.resolve_name(maker)
    except (ImportError, AttributeError, ValueError) as error:
        raise Misuse(f"maker is {maker!r}, which is no importable MODULE:NAME: {error}") from None


def read_all(make: Callable[[], Any] | str, wanted: Sequence[SampleId]) -> list[bytes]:
    source = as_source((resolved(make) if isinstance(make, str) else make)())
    return [sample(source, *one) for one in wanted]


def packed_reading(suite: Any, read_all: Callable[..., Any], make: Callable[[], Any], *more: Any) -> bytes:
    """Pickle ``read_all(make, *more)``, with the ``maker`` of the test class if it has one. Raises Misuse."""
    if suite.maker:
        resolved(suite.maker)
    try:
        return packed(read_all, (suite.maker or make, *more), sys.modules.get(type(suite).__module__))
    except Unsendable as error:
        raise Misuse(f"'make' cannot be pickled ({error}): set maker = 'MODULE:NAME'") from None


def read_elsewhere(
    work: bytes, expected: list[Any], tmp_path: Path, preload: Sequence[str]
) -> tuple[list[Any], list[str]]:
    """Run ``work`` in a process set up as another rank. Return its result and, if that is not ``expected``,
    lines that name the setting which causes the difference. Raises Broken if it fails there."""
    (folder := tmp_path / "elsewhere").mkdir()
    read = partial(_read, work, preload)
    hash_seed = "3" if os.environ.get("PYTHONHASHSEED") == "2" else "2"
    differences = [
        {"PYTHONHASHSEED": hash_seed},
        {"RANK": "5", "LOCAL_RANK": "1", "WORLD_SIZE": "6", "LOCAL_WORLD_SIZE": "2"},
        {
            "FTHSDP_REPLICA": "3",
            "FTHSDP_REPLICAS": "7",
            "FTHSDP_LIFE": "1",
            "TORCHELASTIC_RESTART_COUNT": "1",
        },
        {FOLDER: str(folder)},
    ]
    found = read({name: value for one in differences for name, value in one.items()})
    if found == expected:
        return expected, []
    baseline = read({})
    cause = next((one for one in [{}, *differences] if read(one) != baseline), {})
    settings = " ".join(f"{name}={value}" for name, value in cause.items())
    history = [
        "this process reads it",
        f"a process with {settings} reads it" if cause else "another one does",
    ]
    if isinstance(found, str):
        raise Broken("every process can open and read the source", found, history)
    return found, history


def _read(work: bytes, preload: Sequence[str], environment: dict[str, str]) -> list[Any] | str:
    """Run ``work`` in a new process with ``environment``, and return its samples or an error message."""
    with closing(
        Process({"PYTHONHASHSEED": "1", **environment}, environment.get(FOLDER), preload)
    ) as process:
        try:
            return list(results([process], [work], READ_S)[0])
        except Broken as broken:
            return broken.came
        except ProcessFailed as error:
            return str(error)
