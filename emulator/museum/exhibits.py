"""Lists the exhibits. Each is a schedule ``NAME.json``, with the settings of its job in ``NAME.toml``."""

from __future__ import annotations

from importlib import resources
from pathlib import Path
from typing import Final, NamedTuple

FOLDER: Final = Path(str(resources.files(__package__)))


class Exhibit(NamedTuple):
    """A schedule ``file``, and the other ``options`` with which ``fthsdp emulate`` replays it."""

    name: str
    file: Path
    options: tuple[str, ...]


def exhibits() -> tuple[Exhibit, ...]:
    """Return all exhibits, in the order of their numbers."""
    files = sorted(FOLDER.glob("*.json"))
    return tuple(Exhibit(file.name, file, ("--config", str(file.with_suffix(".toml")))) for file in files)
