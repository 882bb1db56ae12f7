"""Lets a replica train on with fewer GPUs than it has ring positions (docs/cluster.md).

The script builds its model on the smaller mesh, and the loop body computes with that model. The training
state keeps the layout of a *whole* replica, one that has all of its GPUs: each process holds *master* shards
for the positions that it owns, and the optimizer updates those.
"""

from .recording import RecordingProcess
from .shrunk import ShrunkProcess

__all__ = ["RecordingProcess", "ShrunkProcess"]
