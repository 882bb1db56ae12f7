"""Gives ranks what a torchrun line asks for: its variables, its log files and its error file."""

import contextlib
import os
import shutil
import signal
import string
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any, Final, TextIO

import msgspec

from ftruntime.launch.ranks.launched_rank import STDOUT
from ftruntime.observe.stderr import write
from ftruntime.wire import Endpoint

from .parent_death import HANDLED

ERROR_FILE: Final = "TORCHELASTIC_ERROR_FILE"
LOGS_SPECS: Final = "torchrun.logs_specs"
LOCAL_RANK: Final = "${local_rank}"  # in the script's arguments


class LogOptions(msgspec.Struct, frozen=True):
    """Holds torchrun's options of these names."""

    log_dir: str | None
    redirects: str
    tee: str
    local_ranks_filter: str
    logs_specs: str | None
    duplicate_stdout_filters: tuple[str, ...]
    duplicate_stderr_filters: tuple[str, ...]

    def parsed(self) -> tuple[Any, dict[str, Any]]:
        """Return torch's class that lays log files out, and its arguments. Raises ValueError and KeyError."""
        from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, Std

        kind = entry_points(group=LOGS_SPECS)[self.logs_specs].load() if self.logs_specs else DefaultLogsSpecs
        ranks = set(map(int, self.local_ranks_filter.split(","))) if self.local_ranks_filter else None
        streams = {"redirects": Std.from_str(self.redirects), "tee": Std.from_str(self.tee)}
        return kind, {"log_dir": self.log_dir, "local_ranks_filter": ranks, **streams}


class Torchrun(msgspec.Struct, frozen=True):
    """Holds what one host's torchrun line says of a job of one replica, beyond the launcher's own options.

    is_plain:     the script does not import fthsdp
    shared:       the options on which all hosts must agree
    node_rank:    this host's place among the hosts, if the rendezvous is static
    master:       where the ranks meet, if the line fixes that; it calls that host ``master_name``
    join_s:       how long hosts wait for each other, if the line says so
    python:       the words before the script, if ranks cannot be forks of this interpreter
    """

    is_plain: bool
    shared: str
    run_id: str
    role: str
    signals: str
    logs: LogOptions
    node_rank: int | None
    master: Endpoint | None
    master_name: str
    join_s: float | None
    python: tuple[str, ...] | None

    @property
    def signal_numbers(self) -> list[int]:
        return [signal.Signals[name.strip()] for name in self.signals.split(",")]

    def variables(self) -> dict[str, str]:
        found = {"TORCHELASTIC_RUN_ID": self.run_id, "ROLE_NAME": self.role}
        return found | {HANDLED: self.signals} if self.is_plain else found


class RankLogs:
    """Lays out the log files of one host's ranks and copies them to the console, with torch's own classes.
    Raises OSError."""

    def __init__(self, line: Torchrun) -> None:
        kind, arguments = line.logs.parsed()
        self._line = line
        self._specs = kind(**arguments)
        self._tails = contextlib.ExitStack()
        self._restart = ""
        self._variables: dict[int, dict[str, str]] = {}  # by local rank

    def attach(self, environment: dict[str, str], ranks: int) -> Callable[[str], object]:
        """Name the files of one of this host's ``ranks`` in its ``environment``, and return the function that
        takes its standard error."""
        local = int(environment["LOCAL_RANK"])
        if self._restart != environment["TORCHELASTIC_RESTART_COUNT"]:
            self._begin(environment, ranks, int(environment["RANK"]) - local)
        environment[ERROR_FILE] = self._variables[local].get(ERROR_FILE, "")
        if stdout := self._files.stdouts[local]:
            environment[STDOUT] = stdout
        if not (stderr := self._files.stderrs[local]):
            return write
        _append(stderr, "")
        return partial(_append, stderr)

    def _begin(self, environment: dict[str, str], ranks: int, first: int) -> None:
        from torch.distributed.elastic.multiprocessing.tail_log import TailLog

        self._tails.close()
        self._variables = {
            local: {**environment, "LOCAL_RANK": str(local), "RANK": str(first + local)}
            for local in range(ranks)
        }
        self._files = files = self._specs.reify(self._variables)
        self._restart = environment["TORCHELASTIC_RESTART_COUNT"]
        role, options = self._line.role, self._line.logs
        template = os.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", "")
        prefix = partial(string.Template(template).safe_substitute, role_name=role)
        prefixes = {local: prefix(rank=first + local, local_rank=local) for local in range(ranks) if template}

        def tail(sources: dict[int, str], target: TextIO, **more: Any) -> None:
            self._tails.callback(TailLog(role, sources, target, prefixes, **more).start().stop)

        def duplicate(sources: dict[int, str], path: str, words: Sequence[str]) -> None:
            copy = self._tails.enter_context(Path(path).open("w", 1))  # noqa: SIM115
            tail(sources, copy, log_line_filter=lambda line: any(word in line for word in words))

        tail(files.tee_stdouts, sys.stdout)
        tail(files.tee_stderrs, sys.stderr)
        # Only a torch that has these options has their files and filters.
        if options.duplicate_stdout_filters:
            duplicate(files.tee_stdouts, files.filtered_stdout, options.duplicate_stdout_filters)
        if options.duplicate_stderr_filters:
            duplicate(files.tee_stderrs, files.filtered_stderr, options.duplicate_stderr_filters)

    def close(self) -> None:
        """Print the rest. If a scheduler has named an error file, it gets the last life's first error."""
        self._tails.close()
        errors = filter(os.path.isfile, (one.get(ERROR_FILE, "") for one in self._variables.values()))
        with contextlib.suppress(OSError, KeyError, ValueError):
            shutil.copyfile(min(errors, key=os.path.getmtime), os.environ[ERROR_FILE])


def _append(path: str, text: str) -> None:
    with open(path, "a", encoding="utf-8") as file:
        file.write(text)
