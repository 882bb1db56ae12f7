"""Lists the checkpoints in a folder or an object store, and finds the place where a run keeps its own."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import MILESTONE
from ftruntime.protocol.ids import Step

from .catalogue import NUMBER, RECORDED, UPLOAD, WITHDRAWN, below, durable, files_of, sizes_in
from .notes import read_note, write_note
from .object_path import is_url, location

ELSEWHERE: Final = "checkpoints-at"  # in a run's folder: the value of --checkpoints, if that was given
OWNER: Final = "checkpoints-of"  # beside it: the path that the folder had when it was last launched


class Entry(NamedTuple):
    """One checkpoint in the storage.

    state:    "recorded"; "milestone"; "withdrawn" by an operator; or "unrecorded", if it is being written or
              its job never listed it
    written:  Unix time
    """

    path: Path
    step: Step
    state: str
    size_bytes: int
    written: float


def checkpoints_of(folder: Path) -> Path:
    """Return where the run in ``folder`` keeps its checkpoints. Raises ConfigError and OSError."""
    elsewhere = read_note(folder / ELSEWHERE, str)
    return location(elsewhere) if elsewhere else folder / "checkpoints"


def choose_checkpoints(folder: Path, given: str) -> Path:
    """Return where the run in ``folder`` is to keep its checkpoints: at ``given``, or else as before.

    It writes a small file there first, so that wrong credentials stop the launch and not the first save.
    Raises ConfigError and OSError.
    """
    if not given:
        place = checkpoints_of(folder)
        if (folder / ELSEWHERE).exists():
            _claim_place(folder, place)
        else:
            place.mkdir(parents=True, exist_ok=True)
        return place.resolve() if is_url(place) else place.absolute()
    place = location(given).resolve()
    try:
        durable(place / "written-by-fthsdp")
    except OSError as error:
        raise ConfigError(f"--checkpoints {given} cannot be written: {error}") from None
    _claim_place(folder, place)
    write_note(folder / ELSEWHERE, str(place))
    return place


def _claim_place(folder: Path, place: Path) -> None:
    """Refuse a copy of a run's folder whose original also has its checkpoints at ``place``, because each job
    would delete those of the other."""
    original = Path(read_note(folder / OWNER, str) or folder)
    if original.exists() and not original.samefile(folder) and checkpoints_of(original) == place:
        raise ConfigError(
            f"{folder} is a copy of {original}, and both would delete each other's checkpoints in {place}: "
            f"delete one of them, or branch in a new folder with --begin-with {place}"
        )
    write_note(folder / OWNER, str(folder.resolve()))


def inventory(place: Path) -> list[Entry]:
    """Return the checkpoint at ``place``, or those up to two levels below it, by step. Raises OSError."""
    is_one = (place / RECORDED).exists()
    paths = [place] if is_one else [path for path in below(place, 2) if path.name.startswith("step-")]
    used = {files_of(path) for path in paths if UPLOAD not in path.name}
    shown = (path for path in paths if UPLOAD not in path.name or path not in used)
    return sorted(filter(None, map(_entry, shown)), key=lambda entry: (entry.step, entry.written))


def _entry(path: Path) -> Entry | None:
    """Describe the checkpoint at ``path``, or return None if a running job has just deleted it."""
    try:
        folder = files_of(path)
        sizes = {name: size for name, size in sizes_in(folder).items() if name != WITHDRAWN}
        dated = [name for name in (RECORDED, NUMBER) if name in sizes] or list(sizes)  # written last
        written = (folder / dated[0]).stat().st_mtime if dated else 0.0
    except (FileNotFoundError, NotADirectoryError):
        return None
    if not sizes and not (path / RECORDED).exists():
        return None
    state = "milestone" if path.name.endswith(MILESTONE) else "recorded"
    if (path / WITHDRAWN).exists():
        state = "withdrawn"
    elif not (path / RECORDED).exists():
        state = "unrecorded"
    number = path.name.removeprefix("step-").partition("-")[0]
    return Entry(path, int(number) if number.isdecimal() else 0, state, sum(sizes.values()), written)
