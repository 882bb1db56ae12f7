"""Asks ``table.py`` whether a script under ``--resume`` may have the checkpoints that its folder records.

Such a script says neither its seed nor its last step. So it has finished if its launch has succeeded, and
trains on only if it raises a number such as ``epochs``. The functions raise OSError and ConfigError.
"""

import os
import re
import shlex
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.checkpoints.job_note import ARGUMENTS, latest
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.observe import say
from ftruntime.protocol.description import Program, differing, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import digested

from .experiment import (
    SETTINGS_NAME,
    digest,
    edits,
    given_files,
    named_settings,
    slurm_attempt,
    small_file,
    variables_in,
)
from .in_folder import END_OPTION, case_in_folder, changed_options, only_raises_end, raises_end, refusal_of
from .table import State

NOTE: Final = "experiment.json"
VERDICT: Final = "verdict"  # of the present launch, once that is judged: whether it may finish the job
_NAMED_NUMBER: Final = re.compile(rb"""\b(\w+)["']?(?: *(?:: int )?[:=] *|, type=int, default=)(\d[\d_]*)""")


class _Note(msgspec.Struct, frozen=True):
    """Holds the ``program`` that has trained last, and the ``stages`` that have finished before it."""

    program: Program
    attempts: dict[str, str] = {}
    has_finished: bool = False
    stages: tuple[Program, ...] = ()


def program_of(command: Sequence[str], files: Sequence[Path]) -> Program:
    """Return the fingerprint of ``command``, whose own source ``files`` are known. Its ``constants``
    are the numbers that may be its end."""
    sources = _texts(files)
    # The launcher does not see what the script writes, so a JSON file needs an option such as ``--config``.
    options = {word: word if "=" in word else f"{before}={word}" for before, word in pairwise(command)}
    words = [word for word, option in options.items() if not _is_result(option)]
    named = named_settings(sources.values(), Path(command[0]).parent)
    texts = sources | _texts([*given_files(words), *named])
    variables = variables_in(sources.values())
    inputs = {name: digest(text) for name, text in texts.items()} | variables
    pairs = (pair for text in texts.values() for pair in _NAMED_NUMBER.findall(text))
    numbers = {name.decode(): number.decode().replace("_", "") for name, number in pairs}
    numbers |= {name: os.environ.get(name, "") for name in (one.split()[-1] for one in variables)}
    ends = {name: text for name, text in numbers.items() if text.isdecimal() and END_OPTION.fullmatch(name)}
    return Program(digested(shlex.join(command)), inputs=inputs, constants=ends)


def _is_result(option: str) -> bool:
    is_json = option.startswith("-") and option.endswith(".json")
    return is_json and not (SETTINGS_NAME.search(option) or re.match(r"-c=|[^=]*(conf|cfg)", option))


def _texts(files: Sequence[Path]) -> dict[str, bytes]:
    return {os.path.relpath(file): text for file in files if (text := small_file(file)) is not None}


def enter_folder(records: Path, own: Program, resumes: str, is_default: bool) -> None:
    """Note the launch of ``own``, or refuse it. ``resumes`` are the arguments for the newest checkpoint."""
    then, folder = read_note(records / NOTE, _Note), records.parent
    if then is None and (records / "command").exists():  # up to release 0.11
        then = _Note(Program(digested(os.fsdecode((records / "command").read_bytes()))))
    then = then if then is not None and resumes else _Note(own)
    found = edits(own, then.program)
    is_longer = _is_longer(own, then.program)
    is_stage = bool(found) and any(not edits(own, stage) for stage in then.stages)
    case = case_in_folder(found, then.has_finished, is_default, then.attempts)._replace(
        trains=is_longer and not is_stage, extends=only_raises_end(own, then.program), repeats=is_stage
    )
    # An unfinished stage does not undo the one before it, at whose end such a launch would export at once.
    is_behind = bool(found and then.stages) and not (is_longer or _is_longer(own, then.stages[-1]))
    if is_behind and not (case.is_restart and list(found) == [ARGUMENTS]):
        case = case._replace(state=State.FINISHED)
    by_hand = f"give another --folder and add `{resumes}` to the script's arguments"
    if why := refusal_of(case, found, str(folder), by_hand):
        raise ConfigError(why)
    if found:
        say(
            f"this launch differs in {some(list(found))} from the job in {folder}, but gets its checkpoints: "
            "for a new experiment, give another --folder"
        )
    trains = not (is_stage or (then.has_finished and not found))
    if trains:
        stages = latest([*then.stages, then.program]) if then.has_finished else then.stages
        # A file that the experiment's first launch did not find is one of its outputs.
        program = own if found or not then.program.inputs else then.program
        write_note(records / NOTE, _Note(program, slurm_attempt(), stages=stages))
    write_note(records / VERDICT, trains)
    (records / "command").unlink(missing_ok=True)


def _is_longer(own: Program, other: Program) -> bool:
    old, new = other.constants, own.constants
    numbers = {name: (old[name], new[name]) for name in differing(old, new)}
    changed = numbers | changed_options(own.arguments, other.arguments)
    return any(raises_end(name, *values) for name, values in changed.items())


def leave_folder(records: Path, has_succeeded: bool) -> None:
    if has_succeeded and read_note(records / VERDICT, bool) and (note := read_note(records / NOTE, _Note)):
        write_note(records / NOTE, msgspec.structs.replace(note, has_finished=True))
    (records / VERDICT).unlink(missing_ok=True)
