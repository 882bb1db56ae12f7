"""Training with fewer GPUs than positions (docs/shrink.md).

The script builds its model on the smaller mesh, and the body computes with that. The state keeps the whole
layout: each process has *master* shards for the positions that it owns, and the optimizer updates those.
"""

from .recording import RecordingProcess
from .shrunk import ShrunkProcess

__all__ = ["RecordingProcess", "ShrunkProcess"]
