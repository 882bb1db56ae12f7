"""The folder of a run, and its files.

settings.json        the settings; also marks the folder as a run's
schedule.json        every fault that happened: a schedule that can be run again
events.log           the event log; events.1.log ...: of other workers, read together with it
summary.json         the results
trace.perfetto.json  for ui.perfetto.dev
error.txt            only if the emulation itself failed: the traceback

Every file but the log is written atomically, by renaming a temporary file.
"""

import contextlib
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

import faultinject
from faultinject import AnyFault, JobShape, Schedule
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import read_bounded, write_atomic
from ftruntime.system.formats import FIRST, refusal

from ..config.settings import RunSettings
from ..config.settings_file import SCHEMA_KEY, make_settings, to_json
from .open_files import check_descriptors
from .summary import SCHEMA

SETTINGS, SCHEDULE, EVENTS = "settings.json", "schedule.json", "events.log"
SUMMARY, TRACE, ERROR = "summary.json", "trace.perfetto.json", "error.txt"
OF_WORKERS = ("events.*.log", "events.*.error")
FILES = (SETTINGS, SCHEDULE, EVENTS, SUMMARY, TRACE, ERROR)
RUNS = Path("runs")  # parent of default run folders
MOST_NAMES = 1_000


class RunDir:
    """One run's folder. ``create`` makes it for a new run, ``open`` finds a finished one."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def create(cls, path: Path | None, settings: RunSettings) -> RunDir:
        """Make the folder of a new run and write its settings. An earlier run in it is replaced.

        Without ``path`` it is a new folder in ``runs``. Raises ConfigError for a folder that is in use for
        something else, or if the run would run out of file descriptors.
        """
        if line := check_descriptors(settings):
            raise ConfigError(line)
        try:
            if path is None:
                path = _new_folder(settings.seed)
            check_free("--run-dir", path, "run", is_run)
            path.mkdir(parents=True, exist_ok=True)
            cls(path)._clear()
            write_atomic(path / SETTINGS, to_json(settings))
            return cls(path)
        except OSError as error:
            where = error.filename or path
            raise ConfigError(
                f"cannot write to {where}: {error.strerror or error}; choose another --run-dir"
            ) from None

    @classmethod
    def open(cls, path: Path) -> RunDir:
        """Open the folder of an earlier run. Raises ConfigError if ``path`` is not such a folder."""
        if not path.exists():
            raise ConfigError(f"{path}: no such folder; name a run's, as {RUNS}/...")
        if not path.is_dir():
            raise ConfigError(f"{path} is a file; name the folder of a run")
        if not is_run(path):
            raise ConfigError(f"{path} is not the folder of a run: it has no {SETTINGS} of one")
        return cls(path)

    def settings(self) -> RunSettings:
        """Read the run's settings. Raises ConfigError."""
        return make_settings({}, self.path / SETTINGS)

    def schedule(self, shape: JobShape) -> Schedule:
        """The faults that happened. Raises ScheduleError."""
        return faultinject.load(self.path / SCHEDULE, shape)

    def summary(self) -> dict[str, Any]:
        """Read the run's summary. Raises ConfigError if it is missing or damaged."""
        path = self.path / SUMMARY
        try:
            found = msgspec.json.decode(read_bounded(path))
        except OSError as error:
            raise ConfigError(
                f"{path} cannot be read ({error.strerror}): the run has not ended; run it again"
            ) from None
        except (msgspec.DecodeError, RecursionError) as error:
            raise ConfigError(f"{path} is not JSON: {error}; run it again") from None
        if not isinstance(found, dict):
            raise ConfigError(f"{path} is no summary; run it again")
        if why := refusal(found.get("schema", FIRST), SCHEMA, "schema"):
            raise ConfigError(f"{path}: {why}")
        return found

    def write_summary(self, summary: dict[str, Any]) -> None:
        write_atomic(self.path / SUMMARY, msgspec.json.format(msgspec.json.encode(summary), indent=1) + b"\n")

    def write_schedule(self, shape: JobShape, happened: Iterable[AnyFault]) -> None:
        """Store the faults that ``happened`` as a schedule. Raises ScheduleError for an invalid one."""
        text = faultinject.dumps(Schedule(job=shape, faults=tuple(happened)))
        write_atomic(self.path / SCHEDULE, text.encode())

    def discard(self) -> None:
        """Delete what ``create`` made, and the folder if it is then empty, because nothing was run."""
        self._clear()
        with contextlib.suppress(OSError):
            self.path.rmdir()

    def _clear(self) -> None:
        for name in FILES:
            (self.path / name).unlink(missing_ok=True)
        for pattern in OF_WORKERS:
            for path in self.path.glob(pattern):
                path.unlink()


def is_run(path: Path) -> bool:
    """Whether ``path`` is the folder of a run, which its file of settings shows."""
    try:
        with (path / SETTINGS).open("rb") as file:
            return f'"{SCHEMA_KEY}"'.encode() in file.read(200)
    except OSError:
        return False


def check_free(option: str, path: Path, what: str, is_earlier: Callable[[Path], object]) -> None:
    """Raise ConfigError unless the folder ``path`` is new or empty, or holds an earlier ``what``."""
    if path.exists() and not path.is_dir():
        raise ConfigError(f"{option} {path} is a file; name a folder")
    if path.is_dir() and any(path.iterdir()) and not is_earlier(path):
        raise ConfigError(
            f"{option} {path} is not empty and holds no earlier {what}; name a new or empty folder"
        )


def _new_folder(seed: int) -> Path:
    """Create a unique folder: two runs may start in the same second."""
    name = f"{time.strftime('%Y%m%d-%H%M%S')}-seed{seed}"
    for number in range(1, MOST_NAMES):
        path = RUNS / (name if number == 1 else f"{name}-{number}")
        with contextlib.suppress(FileExistsError):
            path.mkdir(parents=True)
            return path
    raise ConfigError(f"{RUNS}/{name} exists {MOST_NAMES} times over; choose a --run-dir")
