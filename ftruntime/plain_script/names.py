"""What the launcher and the crash test both read from a checkpoint: its kind, its step, and the arguments of
``--resume`` that name it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

CHECKPOINT: Final = re.compile(r"checkpoint|ckpt|\.(pt|pth|safetensors|distcp)$", re.IGNORECASE)
LOG_FILE: Final = re.compile(r"\.(log|txt|csv|jsonl|lock|py|pyc|yaml|png|jpg)$|tfevents")
DRAFT: Final = re.compile(r"[._-](tmp|temp|partial|incomplete)$")  # what an interrupted save has left
NUMBERED: Final = re.compile(r"(?:step|iter|epoch|ckpt|checkpoint|model|state)s?[-_=]?(\d+)", re.IGNORECASE)
PARAMETER: Final = re.compile(r"\.|weight|param|model")  # in a key of a state_dict
PLACEHOLDERS: Final = ("{file}", "{folder}", "{step}")


def kind_of_file(path: Path | str) -> str:
    """Return what the files of successive checkpoints have in common: their path without its numbers."""
    return re.sub(r"\d+", "#", str(path))


def step_in_name(file: Path, updates: int) -> int:
    """Return the step number in the name of checkpoint ``file``, or ``updates`` if the name has none.

    ``updates`` is the number of updates in the saved state. The name may show another number: some scripts
    use the index of the last update, which is one less, and some count in other units.
    """
    numbers = {int(number) for number in re.findall(r"\d+", f"{file.parent.name}/{file.name}")}
    if not (numbers - {0}) & {updates, updates - 1}:
        named = NUMBERED.findall(file.parent.name) or NUMBERED.findall(file.name)
        named = named or [name for name in (file.parent.name, file.stem) if name.isdecimal()]
        return next(filter(None, map(int, reversed(named))), 0 if named else updates)
    return updates if updates in numbers else updates - 1


def resume_arguments(words: Sequence[str], file: Path, updates: int) -> list[str]:
    """Fill in the placeholders of ``words`` for the checkpoint of ``updates`` updates that has ``file``."""
    values = dict(zip(PLACEHOLDERS, (file, file.parent, step_in_name(file, updates)), strict=True))
    return [re.sub(r"\{\w+\}", lambda found: str(values.get(found[0], found[0])), word) for word in words]


def has_optimizer(content: Any, depth: int = 3) -> bool:
    """Return whether ``content`` is or holds the ``state_dict`` of an optimizer."""
    if isinstance(content, dict) and "param_groups" in content:
        return True
    if isinstance(content, dict):
        content = list(content.values())
    if depth == 0 or not isinstance(content, list | tuple):
        return False
    return any(has_optimizer(part, depth - 1) for part in content)


def may_have_weights(content: Any, shape: object) -> bool:
    """Return False if ``content`` is only numbers and tensors, as predictions are, of which none has the
    ``shape`` of the largest parameter or a parameter's name. Sharding may change that shape."""
    if isinstance(content, dict):
        if any(PARAMETER.search(str(key)) for key in content):
            return True
        content = list(content.values())
    if isinstance(content, list | tuple):
        return any(may_have_weights(part, shape) for part in content)
    return not isinstance(content, int | float | str | None) and getattr(content, "shape", shape) == shape
