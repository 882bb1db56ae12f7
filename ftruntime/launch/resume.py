"""The option ``--resume``, which names an unchanged script's newest checkpoint in its arguments."""

import contextlib
import itertools
import os
import re
import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ftruntime.observe import inform, say
from ftruntime.plain_script.names import PLACEHOLDERS, resume_arguments
from ftruntime.plain_script.newest import Checkpoint, files_at_risk, loadable_files, newest_checkpoint
from ftruntime.plain_script.recorder import note_resumed
from ftruntime.plain_script.saves import read_saves
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import masked
from ftruntime.resume.unchanged_script import VERDICT, enter_folder, leave_folder, program_of

from .ranks.local_ranks import JobSpec
from .ranks.program import own_files
from .rules.plain_script import PlainScript

RECORDS: Final = "saves"  # within the job's folder
ASIDE: Final = "aside"  # within that, for copies of the files that a start may overwrite
EXAMPLE: Final = "--resume='--resume {file}'"
LISTED_FILES: Final = 4  # in a refusal, since a sharded checkpoint may have thousands


def checked_words(text: str) -> list[str]:
    """Split the value of ``--resume`` as a shell would. Raises ConfigError."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"--resume {text} cannot be split into words: {error}") from None
    if unknown := set(re.findall(r"(?<!\$)\{\w+\}", text)) - set(PLACEHOLDERS):
        raise ConfigError(f"--resume has {min(unknown)}: its placeholders are {', '.join(PLACEHOLDERS)}")
    if len(words) == 1 and not re.search(r"^-|[={]", words[0]) and re.search(r"[./]", words[0]):
        raise ConfigError(f"--resume {text} is a path: give the script's own arguments, as in {EXAMPLE}")
    return words


def begin_launch(
    text: str, command: Sequence[str], folder: Path, has_run: bool, is_default_folder: bool = False
) -> None:
    """Note the experiment of the script's ``command`` beside the records. If nodes run the script, only they
    know that (``judge_on_node``). Raises OSError, and ConfigError if the script would begin anew although the
    folder's job has run, or would get another experiment's checkpoint."""
    records = folder / RECORDS
    if has_run and not records.exists() and not _has_option(command, text):
        raise ConfigError(
            f"the earlier launch in {folder} had no --resume, so its checkpoints are not known, and the "
            "script could overwrite them: give another --folder, and to continue that training, name its "
            "newest checkpoint in the script's own arguments"
        )
    records.mkdir(exist_ok=True)
    leave_folder(records, has_succeeded=False)  # if the last launcher was killed
    if command:
        newest = newest_checkpoint(records, only_file="{folder}" not in text and "{step}" not in text)
        resumes = resume_arguments(checked_words(text), newest.file, newest.updates) if newest else []
        enter_folder(records, program_of(command, own_files(command)), shlex.join(resumes), is_default_folder)


def judge_on_node(job: JobSpec, command: Sequence[str], resumes: Sequence[str]) -> None:
    """Do for the launcher of ``job`` what it cannot without the script's ``command``, once in a launch."""
    if job.save_records and not Path(job.save_records, VERDICT).exists():
        own, is_default = program_of(command, own_files(command)), "default" in job.launch.split(",")
        enter_folder(Path(job.save_records), own, shlex.join(resumes), is_default)


def _has_option(command: Sequence[str], text: str) -> bool:
    """Return whether the script's own arguments have the option that gets the checkpoint in ``text``."""
    words = checked_words(text)
    for before, word in itertools.pairwise(["", *words]):
        if any(placeholder in word for placeholder in PLACEHOLDERS):
            option = word.partition("=")[0] if "=" in word else before
            return bool(option) and option in (one.partition("=")[0] for one in command)
    return set(words) <= set(command)


def next_arguments(text: str, command: Sequence[str], folder: Path, script: PlainScript) -> tuple[str, ...]:
    """Return what the next start of ``script`` gets after its own ``command``, and log that. Raises OSError
    if it must not start, because it could overwrite its checkpoints."""
    words, records = checked_words(text), folder / RECORDS
    records.mkdir(exist_ok=True)
    newest = _newest(text, records)
    note_resumed(records, newest.resumed if newest else None)
    if newest is not None:
        script.has_saved(newest.since)
        _keep_aside(loadable_files(newest.later), records)
        arguments = resume_arguments(words, newest.file, newest.updates)
        inform(
            f"the script resumes from its newest complete checkpoint, with {masked(shlex.join(arguments))}"
        )
        return tuple(arguments)
    files = files_at_risk(records)
    if files and not _names_one(command, text, files):
        more = f" and {len(files) - LISTED_FILES} more" if len(files) > LISTED_FILES else ""
        script.refusal = (
            "none of the script's checkpoints is known to be complete, and a new start could overwrite "
            f"{', '.join(map(str, files[:LISTED_FILES]))}{more}: to continue from one, name it in the "
            "script's own arguments and give another --folder; to begin anew, move or delete them"
        )
        raise FileExistsError(script.refusal)
    _keep_aside(loadable_files(read_saves(records)[0]), records)
    if script.earlier(launched_at=0.0) is not None:
        say("the script has no complete checkpoint, so it starts without the arguments of --resume")
    return ()


def _newest(text: str, records: Path) -> Checkpoint | None:
    """Return the newest checkpoint, and delete the copies that were kept aside before it was saved."""
    newest = newest_checkpoint(records, only_file="{folder}" not in text and "{step}" not in text)
    for copies in records.glob(f"{ASIDE}/*"):
        if newest is not None and copies.stat().st_mtime < newest.at:
            shutil.rmtree(copies, ignore_errors=True)
    return newest


def end_launch(text: str, folder: Path, has_succeeded: bool = False) -> None:
    """Note how the launch has ended, and delete the copies that a later checkpoint has made needless."""
    with contextlib.suppress(OSError, ConfigError):
        leave_folder(folder / RECORDS, has_succeeded)
        if (folder / RECORDS / ASIDE).exists():
            _newest(text, folder / RECORDS)


def _keep_aside(files: list[Path], records: Path) -> None:
    """Copy ``files``, in case they are a checkpoint after all. A link would not survive a write in place."""
    for file in files:
        copy = records / ASIDE / f"{file.stat().st_mtime_ns}-{file.parent.name}" / file.name
        if not copy.exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            Path(shutil.copy2(file, f"{copy}.partial")).rename(copy)
    if files:
        inform(f"the script does not resume from {files[-1]}, so such files are copied to {records / ASIDE}")


def _names_one(command: Sequence[str], text: str, files: list[Path]) -> bool:
    """Return whether the script's own arguments name one of ``files`` as ``text`` would."""
    values = {os.path.abspath(word.rpartition("=")[2]) for word in command}
    wanted = [placeholder for placeholder in PLACEHOLDERS if placeholder in text]
    filled = (map(os.path.abspath, resume_arguments(wanted, file, 0)) for file in files)
    return _has_option(command, text) and any(map(values.issuperset, filled))
