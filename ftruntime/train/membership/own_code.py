"""Tells the script's own modules from those of Python, of libraries and of this package."""

import sysconfig
from typing import Final

from ftruntime.plain_script.copies import PACKAGES

STANDARD: Final = sysconfig.get_path("stdlib")
SITE: Final = "/ftruntime/launch/site/"  # whose modules are imported without their package


def is_own_module(name: str, file: object) -> bool:
    if not isinstance(file, str):
        return name == "__main__"
    is_installed = "-packages/" in file or file.startswith(STANDARD)
    return not (is_installed or SITE in file or name.partition(".")[0] in PACKAGES)
