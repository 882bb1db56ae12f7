"""Keeps the files that a script replaces or deletes, until it is known whether they must be put back."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

INDEX: Final = "paths.txt"  # tells a user where each copy belongs


class KeptFiles:
    """Holds ``copies`` of files by their paths, in a hidden ``folder`` of the working folder."""

    def __init__(self) -> None:
        self._home = Path.cwd()
        self.folder: Path | None = None
        self.copies: dict[Path, Path] = {}

    def keep(self, path: Path, is_rewritten: bool) -> None:
        """Keep ``path``, as a hard link unless it ``is_rewritten`` in place. Raises OSError."""
        if self.folder is None:
            home = self._home if os.access(self._home, os.W_OK) else None
            self.folder = Path(tempfile.mkdtemp(prefix=".fthsdp-kept-", dir=home))
        copy = self.copies.get(path) or self.folder / f"{len(self.copies)}-{path.name}"
        copy.unlink(missing_ok=True)
        if not is_rewritten:
            with contextlib.suppress(OSError):  # as on another file system
                os.link(path, copy, follow_symlinks=False)
        if not os.path.lexists(copy):
            shutil.copy2(path, copy, follow_symlinks=is_rewritten)
        self.copies[path] = copy
        with (self.folder / INDEX).open("ab") as index:
            index.write(os.fsencode(f"{copy.name}\t{path}\n"))

    def put_back(self, but: Iterable[Path] = ()) -> None:
        with contextlib.suppress(OSError):  # what could not be moved stays in the folder
            for path in self.copies.keys() - set(but):
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(self.copies[path], path)
            self.discard()

    def discard(self) -> None:
        folder, self.folder, self.copies = self.folder, None, {}
        if folder is not None:
            shutil.rmtree(folder, ignore_errors=True)
