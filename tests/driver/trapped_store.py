"""Runs the embedded store in a process that dies at a point which the test chooses.

``python -m tests.driver.trapped_store`` takes the arguments of ``ftruntime.stores.serve``; traps lie beside
the store's folder. There are three moments in which to die: the store has carried a request out and written
nothing (``before``), has written a part of it (``torn``), or all, and has told nobody (``after``).
"""

from __future__ import annotations

import os
import signal
import sys

from faultinject.recognise import point_of_request
from ftruntime.stores import embedded, serve
from ftruntime.stores.durable import DurableRegister

from .trapped import laid, spring

MOMENTS = ("before", "torn", "after")


class Trapped(DurableRegister):
    def __init__(self, folder, history=False):
        super().__init__(folder, history)
        self._trap, self._file = folder.parent / "store.trap", folder / "store.wal"
        self._asked = set()

    def execute(self, request, now):
        self._asked.add(point_of_request(self.register.head, request))
        return super().execute(request, now)

    def commit(self):
        trap, size = laid(self._trap), self._file.stat().st_size
        struck = trap is not None and trap.point in self._asked
        if struck and trap.moment == "before":
            spring(self._trap, signal.SIGKILL)
        super().commit()
        if struck and self._file.stat().st_size > size:
            if trap.moment == "torn":
                os.truncate(self._file, self._file.stat().st_size - 3)
            spring(self._trap, signal.SIGKILL)
        self._asked.clear()


if __name__ == "__main__":
    embedded.DurableRegister = Trapped
    sys.exit(serve.main())
