"""Tells the script's own modules from those of Python, of libraries and of this package."""

import sysconfig
from typing import Final

from ftruntime.plain_script.copies import PACKAGES

STANDARD: Final = sysconfig.get_path("stdlib")


def is_own_module(name: str, file: object) -> bool:
    if not isinstance(file, str):
        return name == "__main__"
    return not ("-packages/" in file or file.startswith(STANDARD) or name.partition(".")[0] in PACKAGES)
