"""Replays the regression schedules on a mutant that fuzzing and model checking did not catch."""

import contextlib
import io
import json
import tempfile
from functools import partial
from pathlib import Path

from tests.tools.emulator_regressions import regressions
from tests.tools.regressions import Player, files, read, violations_without


def caught_by_regressions(only: str = "") -> tuple[int, str, str]:
    """Replay all regression schedules, or the one named ``only``, until one fails.

    Returns (number replayed, failure, name of the failing schedule). The last two are "" if none fails.
    """
    replays = {path.stem: partial(_played, path) for path in files()}
    replays |= {each.file.stem: partial(_emulated, each.file, each.options) for each in regressions()}
    names = [name for name in replays if only in ("", name)]
    for shown, name in enumerate(names, 1):
        if wrong := replays[name]():
            return shown, f"regression {name}: {wrong}", name
    return len(names), "", ""


def _played(path: Path) -> str:
    schedule = read(path)
    found = violations_without(schedule, Player(schedule.config))
    return found[0].kind if found else ""


def _emulated(file: Path, options: tuple[str, ...]) -> str:
    """Emulate the fault schedule in ``file``, and return what failed, or "". A mutant may reorder events, so
    only a violated invariant, a job that does not end or an exception counts."""
    from fthsdp.commands.emulate import emulate

    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as said:
        words = ["--faults", str(file), *options, "--run-dir", f"{folder}/run", "--quiet", "--json"]
        try:
            with contextlib.redirect_stderr(io.StringIO()):
                status = emulate.main(words, standalone_mode=False)
        except Exception as error:
            return type(error).__name__
        return "" if status == 0 else _violated(said.getvalue()) or f"exit status {status}"


def _violated(said: str) -> str:
    with contextlib.suppress(ValueError, KeyError):
        invariants = json.loads(said)["invariants"]
        return ", ".join(name for name, each in invariants.items() if each["violated"])
    return ""
