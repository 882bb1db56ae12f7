"""Tests that commands and modules which do not need torch do not import it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIGHT = (
    "fthsdp",
    "ftruntime",
    "ftruntime.protocol",
    "ftruntime.data",
    "ftruntime.protocol.register",
    "ftruntime.stores",
    "ftruntime.log",
    "ftruntime.wire",
    "ftruntime.driver",
    "ftruntime.launch",
    "ftruntime.observe",
    "fthsdp.commands.status",
    "emulator",
    "emulator.cli",
    "emulator.devices.corpus",
    "faultinject",
    "fthsdp.selftest.explore",
    "conformance",
)


PROGRAM = """
import sys
from importlib import import_module
for name in sys.argv[1:]:
    import_module(name)
    if "torch" in sys.modules:
        sys.exit(f"{name} imports torch")
"""


def test_light_commands_and_modules_do_not_import_torch():
    """In one process: whoever is the first to bring it is named."""
    command = [sys.executable, "-c", PROGRAM, *LIGHT]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert done.returncode == 0, done.stderr


def test_scripts_import_everything_from_fthsdp():
    import fthsdp
    from ftruntime import train

    assert "Trainer" in fthsdp.__all__ and "Trainer" in dir(fthsdp)
    assert all(getattr(fthsdp, name) is getattr(train, name) for name in train.__all__)
    assert not hasattr(fthsdp, "import_module")
