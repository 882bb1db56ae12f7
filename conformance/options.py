"""The pytest options of the conformance suites (docs/backends.md).

A user's project may define a pytest option of the same name, such as ``--backend``. The project's option then
wins. The suites store their values under keys of their own, so that they never read the project's value.
"""

from pathlib import Path
from typing import Any, Final

import pytest

OPTIONS: Final[dict[str, dict[str, Any]]] = {
    "--certified": {"action": "store_true", "help": "a conformance test that is skipped has failed"},
    "--backend": {"metavar": "MODULE:CLASS", "help": "run the suite that CLASS inherits, and nothing else"},
    "--conformance-xfails": {
        "metavar": "FILE",
        "type": Path,
        "help": "tests that are known to fail, one a line, with the reason behind a #",
    },
    "--conformance-report": {
        "metavar": "DIR",
        "type": Path,
        "help": "write what was found: index.html for people, report.json for machines",
    },
}


def destination(option: str) -> str:
    """Return the key under which pytest stores the value of one of ``OPTIONS``."""
    return "fthsdp" + option[1:].replace("-", "_")


def given(config: pytest.Config, option: str) -> Any:
    """Return the value of one of ``OPTIONS`` in this run. It is falsy if the option was not given, or if its
    name belongs to the project."""
    return config.getoption(destination(option), None)
