"""Runs the ranks of a dry run in their scratch folder. The launcher and the nodes stay outside."""

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ftruntime.launch.hook import private_names

from .scratch import setup
from .scratch.folder import Scratch
from .scratch.guard import Guard


class Sandbox:
    """Create it in the process that adopts the ranks' orphans, and call ``make`` there or in a fork."""

    scratch: Scratch

    def __init__(self, temporary: Path) -> None:
        self._temporary = temporary
        self._guard = Guard()

    def make(self, folder: Path, command: Sequence[str]) -> None:
        """Mirror the user's folders in the dry run's ``folder``. Raises ConfigError and OSError."""
        self.scratch = setup.plan(folder, Path.cwd(), self._temporary)
        setup.make(self.scratch, command)

    def enter(self, scratch: Scratch) -> None:
        """Move a new warm process into ``scratch``. A node may have made that since this one's fork."""
        os.environ.update(setup.variables(scratch, os.environ))
        os.chdir(scratch.work)
        tempfile.tempdir = None  # an ancestor has chosen one already
        self._guard.confine(scratch)
        private_names().load(setup.HOOKS).enter()

    def close(self) -> None:
        self._guard.close()
