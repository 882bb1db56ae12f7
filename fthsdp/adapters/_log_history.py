"""Keeps one ``state.log_history`` for a job, although the rank that logs moves between replicas.

The rank that logs appends each entry to a file of its own, ``_logs/JOB/PROCESS.jsonl`` under the output. The
history is the union of these files. If a step is logged again after a rollback, the later entry counts.
"""

import json
import logging
import secrets
import time
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from ftruntime.system.formats import refusal
from ftruntime.train import ConfigError

FORMAT: Final = 1
_MAX_HELD: Final = 16  # a rank that dies has left out at most the entries of one step
Entry = dict[str, Any]


class _Key(NamedTuple):
    """Identifies an entry by its step, the name of one of its values, and how many such came before it."""

    step: int
    name: str
    repeat: int


class LogHistory:
    """Reads and extends the history in ``folder``. A failure of the storage does not end the training."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file = folder / f"{secrets.token_hex(8)}.jsonl"
        self._entries: dict[_Key, tuple[float, Entry]] = {}  # with the time of logging
        self._offsets: dict[Path, int] = {}  # up to which each file has been read
        self._held: deque[tuple[_Key, Entry]] = deque(maxlen=_MAX_HELD)
        self._step = -1
        self._repeats = Counter[str]()  # of the names in that step
        self._has_warned = False

    @property
    def holds_entries(self) -> bool:
        return bool(self._held)

    def add(self, entry: Entry) -> None:
        self._write([(self._key(entry), entry)])

    def hold(self, entry: Entry) -> None:
        """Keep an entry that another replica should add, in case it dies first."""
        self._held.append((self._key(entry), entry))

    def add_missed(self) -> list[Entry]:
        """Add the held entries that no other replica has added, and return them."""
        held = list(self._held)
        self._held.clear()
        return self._add_unknown(held)

    def inherit(self, entries: Iterable[Entry]) -> None:
        """Add the ``entries`` of a ``checkpoint-N`` that the job lacks, as when it begins with one."""
        self._add_unknown([(self._key(entry), entry) for entry in entries])

    def until(self, step: int) -> list[Entry]:
        """Return the entries up to ``step``, in the order of a stock run. Raises ConfigError."""
        self._read()
        keys = sorted(self._entries, key=lambda key: (key.step, key.name != "loss", self._entries[key][0]))
        return [self._entries[key][1] for key in keys if key.step <= step]

    def _key(self, entry: Entry) -> _Key:
        if (step := entry.get("step", self._step)) != self._step:
            self._step = step
            self._repeats.clear()
        name = "loss" if "loss" in entry else min(entry.keys() - {"epoch", "step"}, default="")
        self._repeats[name] += 1
        return _Key(step, name, self._repeats[name] - 1)

    def _add_unknown(self, entries: list[tuple[_Key, Entry]]) -> list[Entry]:
        if entries:
            self._read()
        if unknown := [(key, entry) for key, entry in entries if key not in self._entries]:
            self._write(unknown)
        return [entry for _, entry in unknown]

    def _write(self, entries: list[tuple[_Key, Entry]]) -> None:
        now = time.time()
        self._entries.update((key, (now, entry)) for key, entry in entries)
        lines = ({"format": FORMAT, "time": now, "key": key, "entry": entry} for key, entry in entries)
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            with self._file.open("a") as file:
                file.writelines(json.dumps(line, default=_plain, skipkeys=True) + "\n" for line in lines)
        except OSError as error:
            self._warn(error)

    def _read(self) -> None:
        try:
            for path in sorted(set(self._folder.glob("*.jsonl")) - {self._file}):
                with path.open("rb") as file:
                    file.seek(self._offsets.setdefault(path, 0))
                    for line in file:
                        self._offsets[path] += len(line) if line.endswith(b"\n") else 0
                        self._take(line, path)
        except OSError as error:
            self._warn(error)

    def _take(self, line: bytes, path: Path) -> None:
        try:
            content = dict(json.loads(line))
        except ValueError, TypeError:
            if line.endswith(b"\n") and line.strip():  # or it is being written, or a kill has cut it short
                self._warn(f"{path} has a damaged line")
            return
        if why := refusal(content.get("format", FORMAT), FORMAT):
            raise ConfigError(f"{path}: {why}")
        with suppress(KeyError, TypeError):
            key = _Key(*content["key"])
            if key not in self._entries or self._entries[key][0] < content["time"]:
                self._entries[key] = content["time"], content["entry"]

    def _warn(self, error: OSError | str) -> None:
        if not self._has_warned:
            logging.getLogger("fthsdp").warning(
                "cannot use the job's log history (%s): trainer_state.json may lack entries", error
            )
        self._has_warned = True


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)
