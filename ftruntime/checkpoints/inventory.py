"""Lists the checkpoints in a folder or an object store, and finds the place where a run keeps its own.

``folder`` is the launcher's folder of a run, and ``place`` is the folder or prefix that holds checkpoints.
"""

import contextlib
import os
import re
import secrets
import shlex
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import MILESTONE
from ftruntime.protocol.ids import Step

from . import catalogue
from .earlier_notes import launch_fields
from .job_note import JobNote, StoredJob
from .jobs import job_note, job_notes, next_note, note_job, propose_note, stored_jobs
from .notes import read_note, write_note
from .object_path import is_url, location
from .rotation import NAME_OR_DRAFT, probe

LAUNCH: Final = "launched.json"
# Ranks get the job's name in this variable, so it tells jobs apart like those of the script.
_NAME_VARIABLE: Final = "FTHSDP_JOB"
READ_VARIABLE: Final = re.compile(rb"""(?:environ\[|environ\.get\(|getenv\()\s*["'](\w+)["']""")
_IMPORT: Final = re.compile(rb"^[ \t]*(?:from|import) (\w[\w.]*)", re.MULTILINE)
# These are secret, or change when the same job is submitted again.
_PASSING_VARIABLE: Final = re.compile(
    r"^(FTHSDP|TORCHELASTIC|KUBERNETES|AWS|SLURM)_(?!ARRAY_TASK_ID)|TOKEN$|KEY|SECRET|PASSWORD|JOB_?ID|HOST|NODE"
    r"|^(LOCAL_)?RANK|POD_|ADDR|PORT$|DEVICES|WORLD|TMP|SCRATCH|HOME|RESTART|ATTEMPT"
)


class Launch(msgspec.Struct, frozen=True):
    """What a run's folder remembers of its launches, in ``launched.json``.

    checkpoints:  the value of --checkpoints, if that was given
    folder:       the path that the folder then had, by which a copy of it is detected
    begins_with:  the job's first checkpoint; relative to the job's checkpoints if it is one of them
    given:        the value of --begin-with, as it was typed
    unexported:   "yes" if the last launch that has joined the job has failed after the last step
    """

    job_id: str = ""
    checkpoints: str = ""
    folder: str = ""
    begins_with: str = ""
    given: str = ""
    unexported: str = ""


class Entry(NamedTuple):
    """One checkpoint in the storage.

    state:    "recorded"; "milestone"; "withdrawn", by a rollback too; or "unrecorded", if it has no seal
    written:  Unix time
    """

    path: Path
    step: Step
    state: str
    size_bytes: int
    written: float


def read_launch(folder: Path) -> Launch:
    """Return what ``folder`` remembers. Raises OSError and ConfigError."""
    return read_note(folder / LAUNCH, Launch) or Launch(**launch_fields(folder))


def note_launch(folder: Path, /, **changes: str) -> None:
    write_note(folder / LAUNCH, msgspec.structs.replace(read_launch(folder), **changes))


def checkpoints_of(folder: Path) -> Path:
    """Return where the run in ``folder`` keeps its checkpoints. Raises ConfigError and OSError."""
    elsewhere = read_launch(folder).checkpoints
    return location(elsewhere) if elsewhere else folder / "checkpoints"


def choose_checkpoints(folder: Path, given: str, command: Sequence[str] = (), job: str = "") -> Path:
    """Return where the run in ``folder`` stores checkpoints: ``given``, or else the location used so far.

    A tiny test checkpoint is saved there first, so that wrong credentials stop the launch and not the first
    save. The test is skipped for the default location in ``folder``, and for a volume that is not mounted.
    Raises ConfigError and OSError.
    """
    place = location(given).resolve() if given else checkpoints_of(folder)
    here = _with_name(launch_note(folder, place, command), job)
    if not given and not read_launch(folder).checkpoints:
        place.mkdir(parents=True, exist_ok=True)
        propose_note(place, job_id_of(folder), here)
        return place.absolute()
    _refuse_copy(folder, place)
    try:
        if given or is_url(place) or place.exists():  # a volume that is not mounted must not get a folder
            probe(place)
            if job_note(place, job_id_of(folder)) is None:
                note_job(place, job_id_of(folder), here)
            propose_note(place, job_id_of(folder), here)
    except OSError as error:
        raise ConfigError(f"--checkpoints {given or place} cannot be written: {error}") from None
    note_launch(folder, checkpoints=str(place), folder=here.folder)
    return place


def job_id_of(folder: Path) -> str:
    """Return the id of the job in ``folder``, and create it if there is none. Raises OSError, ConfigError."""
    if not read_launch(folder).job_id:
        note_launch(folder, job_id=secrets.token_hex(8))
    return read_launch(folder).job_id


def launch_note(folder: Path, place: Path, command: Sequence[str] = ()) -> JobNote:
    words = catalogue.checksum_of(msgspec.json.encode(command))
    return JobNote(
        socket.gethostname(), str(folder.resolve()), str(place.resolve()), words, script_variables(command)
    )


def _with_name(note: JobNote, job: str) -> JobNote:
    """Add the name ``job`` to a launcher's ``note`` that has none."""
    if not (job and note.host) or _NAME_VARIABLE in dict(note.variables):
        return note
    name = _NAME_VARIABLE, catalogue.checksum_of(os.fsencode(job))[-8:]
    return msgspec.structs.replace(note, variables=(*note.variables, name))


def script_variables(command: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Return a checksum of the value of each environment variable that the script of ``command`` reads.

    The variables' names are found in the source of the script, and of the modules that it imports from its
    own folder.
    """

    def source(folder: Path, module: str) -> bytes:
        try:
            return (
                folder / (module if module.endswith(".py") else f"{module.replace('.', '/')}.py")
            ).read_bytes()
        except OSError:  # an option, or an installed module
            return b""

    texts = []
    for word in command:
        script = source(Path(), word)
        texts += [script, *(source(Path(word).parent, name.decode()) for name in _IMPORT.findall(script))]
    return variable_digests({name.decode() for text in texts for name in READ_VARIABLE.findall(text)})


def variable_digests(names: Iterable[str]) -> tuple[tuple[str, str], ...]:
    lasting = sorted(name for name in names if not _PASSING_VARIABLE.search(name))
    return tuple(
        (name, catalogue.checksum_of(os.fsencode(os.environ.get(name, "")))[-8:]) for name in lasting
    )


def launched_jobs(folder: Path, place: Path) -> tuple[JobNote, list[StoredJob]]:
    """Return the note of a launch in ``folder``, and all jobs. Raises OSError, BadCheckpoint, ConfigError."""
    notes = job_notes(place)
    job_id = read_launch(folder).job_id
    noted = notes.get(job_id)
    if not is_url(place) and _uses(place.parent, place):  # a job writes no note into its own folder
        notes[read_launch(place.parent).job_id] = launch_note(place.parent, place)

    def is_gone(note: JobNote) -> bool:
        with contextlib.suppress(PermissionError):  # another user's folder
            return note.host == socket.gethostname() and not _uses(Path(note.folder), place)
        return False

    jobs = stored_jobs(place, notes, initial=True, old_milestones=False)
    jobs = [job._replace(folder_is_gone=is_gone(job.note)) for job in jobs]
    here = next_note(place, job_id) or noted or launch_note(folder, place)
    if noted is not None and any(job.note == noted for job in jobs):  # its folder shows which job it is
        here = msgspec.structs.replace(noted, place=here.place)
    if _NAME_VARIABLE in dict(here.variables):  # a note of release 0.6 has no name, and would match any
        jobs = [job._replace(note=_with_name(job.note, job.name)) for job in jobs]
    return here, jobs


def _uses(folder: Path, place: Path) -> bool:
    """Whether a job in ``folder`` keeps its checkpoints at ``place``."""
    return bool(read_launch(folder).job_id) and checkpoints_of(folder).resolve() == place.resolve()


def _refuse_copy(folder: Path, place: Path) -> None:
    """Raise ConfigError if ``folder`` is a copy, and the original also keeps its checkpoints at ``place``."""
    original = Path(read_launch(folder).folder or folder)
    if original.exists() and not original.samefile(folder) and checkpoints_of(original) == place:
        raise ConfigError(
            f"{folder} is a copy of {original}, and both would delete each other's checkpoints in {place}: "
            f"delete one of them, or branch in a new folder with --begin-with {shlex.quote(str(place))}"
        )


def inventory(place: Path) -> list[Entry]:
    """Return the checkpoint at ``place``, or those up to two levels below it, by step. Raises OSError."""
    is_one = (place / catalogue.RECORDED).exists()
    paths = [place] if is_one else [path for path in catalogue.below(place, 2) if _is_checkpoint(path)]
    used = {folder for path in paths if (folder := catalogue.files_of(path)) != path}
    shown = (path for path in paths if path not in used)
    return sorted(filter(None, map(_entry, shown)), key=lambda entry: (entry.step, entry.written))


def _is_checkpoint(path: Path) -> bool:
    return bool(NAME_OR_DRAFT.fullmatch(path.name)) or (
        path.name.startswith("step-") and catalogue.holds(path, catalogue.RECORDED)
    )


def _entry(path: Path) -> Entry | None:
    """Describe the checkpoint at ``path``, or return None if a running job has just deleted it."""
    try:
        folder = catalogue.files_of(path)
        found = catalogue.sizes_in(folder)
        sizes = {name: size for name, size in found.items() if name != catalogue.WITHDRAWN}
        written_last = catalogue.RECORDED, catalogue.NUMBER
        dated = [name for name in written_last if name in sizes] or list(sizes)
        written = (folder / dated[0]).stat().st_mtime if dated else 0.0
    except FileNotFoundError, NotADirectoryError:
        return None
    if not sizes and not (path / catalogue.RECORDED).exists():
        return None
    state = "milestone" if path.name.endswith(MILESTONE) else "recorded"
    if (path / catalogue.WITHDRAWN).exists():
        state = "withdrawn"
    elif not catalogue.is_sealed(path):
        state = "unrecorded"
    elif not catalogue.is_valid(path):  # a rollback has cut it off
        state = "withdrawn"
    number = path.name.removeprefix("step-").partition("-")[0]
    return Entry(path, int(number) if number.isdecimal() else 0, state, sum(sizes.values()), written)
