"""Stands in for a command that copies to servers: ``copy_commands.py NOTES PROGRAM ARGUMENT...``.

It runs the program if that only reads, and otherwise notes the upload and succeeds. This file runs by itself,
so it imports nothing of the project's.
"""

from __future__ import annotations

import glob
import json
import os
import re
import signal
import sys
from collections.abc import Sequence
from typing import Final

WITH_VERBS: Final = "aws az azcopy gcloud gsutil hf huggingface-cli rclone s3cmd s5cmd wandb".split()
ONLY_COPYING: Final = ("rsync", "scp")
NAMES: Final = (*WITH_VERBS, *ONLY_COPYING, "git")
REMOTE: Final = re.compile(r"[^/=\s-][^/=\s]*:|:\w+")  # a URL, a host's path, or one of rclone's remotes
COPYING: Final = re.compile(r"cp|copy|copyto|sync|rsync")
# Any other verb counts as a write, so that a new one is safe.
READING: Final = re.compile(
    r"ls\w{0,4}|cat|du|stat|size|hash|tree|show|exists|presign|version|help|env|auth|login|whoami|config\w*"
    r"|(get|head|list|describe|download)[\w-]*"
)
WRITING: Final = re.compile(r"(mv|move|rm|remove|del|purge|put|upload|create)[\w-]*")
COMPARING: Final = ("status", "diff", "diff-index", "describe")  # commands of git
DELETES_SOURCE: Final = ("--remove-source-files",)
ADDRESS_OPTIONS: Final = re.compile(r"--(\w+-)?(endpoint|host|exclude|include|filter)[\w-]*|-o")


def upload_in(name: str, arguments: Sequence[str]) -> str | None:
    """Return where the command ``name`` would write on a server ("" if that is not clear), or None."""
    if name == "git":
        return "" if _git_command(arguments) == "push" else None
    before = ["", *arguments]
    words = [
        word for word, option in zip(arguments, before, strict=False) if not ADDRESS_OPTIONS.fullmatch(option)
    ]
    remote = [place for place, word in enumerate(words) if REMOTE.match(word)]
    target = words[remote[-1]] if remote else ""
    verb = "cp" if name in ONLY_COPYING else _verb(words)
    if READING.fullmatch(verb) or all(word.startswith("-") for word in words):
        return None
    if not remote:  # the others name their servers in other ways
        return None if name in (*ONLY_COPYING, "rclone") else ""
    if not COPYING.fullmatch(verb) or any(word in DELETES_SOURCE for word in words):
        return target
    return None if _downloads(words, remote) else target


def _git_command(arguments: Sequence[str]) -> str:
    pairs = zip(arguments, ["", *arguments], strict=False)
    return next(
        (word for word, before in pairs if not word.startswith("-") and before not in ("-c", "-C")), ""
    )


def _verb(words: Sequence[str]) -> str:
    """Return the first word that names an action, unless it reads and may be the value of an option."""
    places = [
        at for at, word in enumerate(words) if any(k.fullmatch(word) for k in (COPYING, READING, WRITING))
    ]
    while (
        len(places) > 1
        and places[0]
        and words[places[0] - 1][:1] == "-"
        and READING.fullmatch(words[places[0]])
    ):
        del places[0]
    return words[places[0]] if places else ""


def _downloads(words: Sequence[str], remote: Sequence[int]) -> bool:
    """Return whether a copy ends at a local path. The word after an option may be that option's value."""
    later = [not word.startswith("-") or word == "-" for word in words[remote[-1] + 1 :]]
    has_source = len(remote) > 1 or any(word == "-" or glob.glob(word) for word in words[: remote[-1]])
    return any(later[:1]) or (any(later) and not has_source)


def main(notes: str, program: str, *arguments: str) -> None:
    name = os.path.basename(program)
    if (target := upload_in(name, arguments)) is None:
        if (
            name == "git" and _git_command(arguments) in COMPARING
        ):  # the mirror's links would count as changes
            os.chdir(os.getcwd().removeprefix(os.path.dirname(notes)) or "/")
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and a shell's pipes need it
        os.execv(program, [program, *arguments])
    shown = re.sub(r"(?<=://)[^/]*@|\?.*", "", target)  # without its password or signature
    with open(notes, "ab", buffering=0) as file:
        file.write(json.dumps(["dropped", f"{name} {shown}".strip()]).encode() + b"\n")
    while "-" in arguments and sys.stdin.buffer.read(1 << 20):  # or the writer to its pipe would fail
        pass


if __name__ == "__main__":
    main(*sys.argv[1:])
