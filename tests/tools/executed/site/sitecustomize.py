"""Python runs this file at its start while its folder is on PYTHONPATH, and so in the jobs' fork servers."""

import os

from tests.tools.executed.recorder import RECORDER

# A server itself is not traced, since it only imports torch, which would take twice as long.
os.register_at_fork(after_in_child=RECORDER.enter_fork)
