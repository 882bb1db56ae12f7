"""Keeps the job's healthy stalls in the run folder, so that no later launch takes one for a hang."""

import contextlib
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError

from .rules.stalls import SoundStalls, Stalls

FILE: Final = "sound-stalls.json"
FORMAT: Final = 3  # 2 has one limit for all lines of the script, which is ignored


class StallNote:
    """Gives ``stalls`` what earlier launches have measured. Call ``update`` when it has seen a head."""

    def __init__(self, folder: Path, stalls: Stalls) -> None:
        self._file = folder / FILE
        self._stalls = stalls
        try:
            stalls.sound = read_note(self._file, SoundStalls, FORMAT) or stalls.sound
        except (OSError, ConfigError) as error:
            say(f"the job's long waits are measured anew: {error}")
        self._stored = deepcopy(stalls.sound)

    def update(self) -> None:
        if self._stalls.sound != self._stored:
            self._stored = deepcopy(self._stalls.sound)
            with contextlib.suppress(OSError):  # without the note, a later launch restarts once more
                RUN_FOLDER.sooner_or_later(partial(write_note, self._file, self._stored, FORMAT))
