"""Lists the regression cases. Each is a fault schedule ``NAME.json``, with job settings in ``NAME.toml``."""

from importlib import resources
from pathlib import Path
from typing import Final, NamedTuple

FOLDER: Final = Path(str(resources.files(__package__)))


class Regression(NamedTuple):
    """A schedule ``file``, and the other ``options`` with which ``fthsdp emulate`` replays it."""

    name: str
    file: Path
    options: tuple[str, ...]


def regressions() -> tuple[Regression, ...]:
    """Return all stored regression cases, in the order of their numbers."""
    files = sorted(FOLDER.glob("*.json"))
    return tuple(Regression(file.name, file, ("--config", str(file.with_suffix(".toml")))) for file in files)
