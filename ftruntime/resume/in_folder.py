"""Compares a launch with the one that has trained its folder's job, and asks ``table.py`` about it.

A Trainer's ranks gather the facts (``train/runs/_other_experiment.py``), and under ``--resume`` the launcher
does (``unchanged_script.py``). Nothing here reads a file.
"""

import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from ftruntime.checkpoints.job_note import ARGUMENTS, VARIABLE
from ftruntime.protocol.description import Program, some
from ftruntime.protocol.redaction import digested

from .experiment import SETTINGS_FILES, digest, edits, restarts, slurm_attempt
from .table import Action, Case, Change, State, changes_in, refusal, rule

END_OPTION: Final = re.compile(
    r"(?i)(.*\.|\W*)((max|num|n|total|train\w*?)[-_]?)*(steps?|epochs?|iter(s|ations?)?|until)"
)
_OF_EXPORT: Final = re.compile(r"(?i)(?<![a-z])(out|output|save|export|upload|push)(dir|file|path)?(?![a-z])")


def case_in_folder(
    found: Mapping[str, Change], has_finished: bool, is_default: bool, attempts: Mapping[str, str]
) -> Case:
    """Return the facts of a launch that differs in ``found`` from the last, which had these ``attempts``."""
    state = State.FINISHED if has_finished else State.INTERRUPTED
    is_restart = restarts(slurm_attempt(), attempts)
    return Case(state, changes_in(found), "default" if is_default else "named", is_restart=is_restart)


def refusal_of(case: Case, found: Collection[str], folder: str, by_hand: str) -> str:
    """Return why the table refuses a launch that differs in ``found``, or "". ``by_hand`` says how to get the
    model of a finished job."""
    if rule(case) is not Action.REFUSE:
        return ""
    job, way = "the job in the default folder", f"add --folder {shlex.quote(folder)}"
    if case.state is State.FINISHED and not case.trains:
        job, way = "the job that has ended, and would train nothing", f"{by_hand}, or raise until or epochs"
    return refusal(f"this launch differs in {some(list(found))} from {job}", way, "give another --folder")


def options_of(arguments: str) -> dict[str, str]:
    """Split digested ``arguments`` into values by their options. Others go by their position."""
    found: dict[str, str] = {}
    words = digested(arguments).split()
    for at, (before, word) in enumerate(zip(["", *words], words, strict=False)):
        if "=" in word or word.startswith("--"):
            found[word.partition("=")[0]] = word.partition("=")[2]
        else:
            found[before if before.startswith("-") and "=" not in before else str(at)] = word
    return found


def changed_options(own: str, theirs: str) -> dict[str, tuple[str, str]]:
    """Return the old and the new value of each option that differs. A missing one has the value "-"."""
    now, then = options_of(own), options_of(theirs)
    pairs = {name: (then.get(name, "-"), now.get(name, "-")) for name in now | then}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def raises_end(option: str, old: str, new: str, ends: Collection[int] = ()) -> bool:
    """Whether a changed ``option`` lets the job train longer, to one of the ``ends`` if those are known."""
    if not new.isdecimal() or (old.isdecimal() and int(old) >= int(new)):
        return False
    return int(new) in ends or bool(END_OPTION.fullmatch(option))


def may_mend_export(
    found: Mapping[str, Change], options: Mapping[str, tuple[str, str]], arguments: Sequence[str]
) -> bool:
    """Whether the ``found`` differences and changed ``options`` are only edits, paths and what is named after
    an export. ``arguments`` are the new ones."""
    words = (word for word in shlex.join(arguments).split() if not word.endswith(SETTINGS_FILES))
    paths = options_of(" ".join(word for word in words if re.search(r"/|\.[a-z]", word))).values()
    names = [name for name, (_, new) in options.items() if new not in paths]
    names += [name for name, kind in found.items() if kind is not Change.SOURCE and name != ARGUMENTS]
    has_number = any(re.fullmatch(r"-?\.?\d[-.\de]*", new) for _, new in options.values())
    return not has_number and Change.SETTINGS not in found.values() and all(map(_OF_EXPORT.search, names))


def only_raises_end(
    own: Program, then: Program, ends: Collection[tuple[int, int]] = (), texts: Mapping[str, bytes] = {}
) -> bool:
    """Whether ``own`` differs in just one input, and only so that it trains longer. ``ends`` are the old and
    the new number of steps or epochs, and ``texts`` the script's files, as far as those are known."""
    if len(found := edits(own, then)) != 1:
        return False
    (name,), digests = found, then.files | then.inputs
    if name in texts:
        return any(is_edit_of_end(texts[name], digests[name], *end) for end in ends)
    if name.startswith(VARIABLE):
        return os.environ.get(name.split()[-1]) in [str(new) for _, new in ends]
    options = changed_options(own.arguments, then.arguments)
    return name == ARGUMENTS and all(
        raises_end(one, was, now, [new for old, new in ends if len(options) == 1 or was == str(old)])
        for one, (was, now) in options.items()
    )


def is_edit_of_end(text: bytes, old_digest: str, old: int, new: int) -> bool:
    """Whether a file had ``old_digest`` before its number ``old`` became ``new``, once or everywhere."""
    for style in ("d", "_d"):
        then, now = (format(number, style).encode() for number in (old, new))
        parts = re.split(rb"(?<![\w.])%s(?![\w.])" % now, text)
        once = (now.join(parts[:at]) + then + now.join(parts[at:]) for at in range(1, len(parts)))
        if old_digest in map(digest, (then.join(parts), *once)):
            return True
    return False
