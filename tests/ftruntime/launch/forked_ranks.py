"""Forks ranks from one process that has done their imports, which are most of what a test's rank costs."""

import json
import os
import sys
from functools import partial

from ftruntime.launch.ranks.fork_server import Fork, ForkServer


class ForkedRanks(ForkServer):
    """Ranks call ``main`` of the first of ``modules`` with plain data; the others are only imported."""

    def __init__(self, root, *modules):
        super().__init__(os.environ.get("PYTHONHASHSEED", "random"), [str(root)])
        self._root, self._modules = str(root), modules

    def start(self, output, *arguments):
        main = partial(_call_main, self._modules[0], json.dumps(arguments, default=str))
        with open(output, "wb") as file:
            return self.fork(
                Fork(main, folder=self._root, preload=self._modules, finalizes=True), file.fileno()
            )


def _call_main(module, arguments):
    sys.modules[module].main(*json.loads(arguments))
