"""Tells a script how large its job is, before the Trainer exists."""

import math
import os
from typing import Any, NamedTuple

from torch.distributed.device_mesh import DeviceMesh

from ftruntime.protocol.errors import ConfigError

from .feeds._epoch_steps import count_steps
from .feeds.choose import unchecked_feed
from .feeds.indexed import IndexedFeed
from .membership.environment import environment
from .membership.failure_report import final_refusals
from .membership.process_group import requested_sizes
from .membership.srun import adopt_ranks
from .membership.standalone import launched
from .model.layout import SAME_SAMPLES


class JobSize(NamedTuple):
    """The size of the whole job without failures. It is the same in every process, also in a shrunk replica.

    replicas:         how many replicas the job has
    data_ranks:       how many ranks of all replicas train different samples: a plain script's world size
    global_batch:     the samples of one update; 0 if no data was given
    steps_per_epoch:  the updates of one epoch, rounded up; 0 if the data has no known length
    steps:            the exact number of updates in a job with these ``epochs``; 0 if none were given
    """

    replicas: int
    data_ranks: int
    global_batch: int
    steps_per_epoch: int
    steps: int = 0


@final_refusals()
def job_size(
    data: Any = None, accumulation: int = 1, mesh: DeviceMesh | None = None, *, epochs: int | None = None
) -> JobSize:
    """Return the size of the job, for scaling learning rates and sizing schedules. Raises ConfigError.

    Give the ``data``, ``accumulation`` and ``epochs`` that the Trainer will get. Give the ``mesh`` if the
    replica uses tensor, context or pipeline parallelism.
    """
    if not isinstance(accumulation, int) or accumulation < 1:
        raise ConfigError(f"accumulation is {accumulation!r}: it must be a whole number, at least 1")
    if epochs is not None and (not isinstance(epochs, int) or epochs < 1):
        raise ConfigError(f"epochs is {epochs!r}: it must be a whole number, at least 1")
    adopt_ranks()
    me = environment() if launched() else None
    replicas = 1 if me is None else me.replicas
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    names = () if mesh is None else tuple(mesh.mesh_dim_names or ())
    sharing = math.prod(mesh[name].size() for name in names if mesh is not None and name in SAME_SAMPLES)
    if (
        me is not None and requested_sizes.get(names, {}).get("tp") != -1
    ):  # else 'tp' shrinks, and not the data
        ranks += len(me.missing)
    data_ranks = replicas * (ranks // sharing)
    feed = None if data is None else unchecked_feed(data)
    if epochs and not isinstance(feed, IndexedFeed):
        raise ConfigError(f"epochs is {epochs}, but only map-style data has a known end: give its loader")
    if feed is None:
        return JobSize(replicas, data_ranks, 0, 0)
    if not feed.batch:
        raise ConfigError("the data has no batch size: give job_size a DataLoader")
    batch = feed.batch * data_ranks * accumulation
    if not isinstance(feed, IndexedFeed):
        return JobSize(replicas, data_ranks, batch, 0)
    per_epoch = count_steps(feed, batch, 0)
    return JobSize(replicas, data_ranks, batch, per_epoch, count_steps(feed, batch, epochs) if epochs else 0)
