"""Numbered runs over the machines of a Ray cluster (the optional extra ``ray``): cases of a campaign, seeds
of a job.

Only where one is run differs from the local engine: each is a function of what was asked and of its number,
and results are handed out in order of number.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any


class NoRay(Exception):
    """Ray is not installed, or its cluster cannot be reached: one line."""


def in_cluster(
    run: Callable[[Any, range], list[Any]], asked: Any, jobs: int, ahead: int, batches: Iterator[range]
) -> Iterator[Any]:
    """What ``run(asked, numbers)`` returns for each of ``batches``, in order.

    jobs:   tasks at a time; where no cluster is running yet, one of so many processors is started here
    ahead:  batches that wait for each of them
    Raises NoRay.
    """
    ray = _connect(jobs)
    task = ray.remote(num_cpus=1)(run)
    waiting: deque[Any] = deque()
    try:
        for numbers in batches:
            waiting.append(task.remote(asked, numbers))
            if len(waiting) >= ahead * jobs:
                yield from ray.get(waiting.popleft())
        while waiting:
            yield from ray.get(waiting.popleft())
    except ray.exceptions.WorkerCrashedError as error:
        raise NoRay(f"a process of the cluster died (out of memory?): {error}") from None
    finally:
        ray.shutdown()


def _connect(jobs: int) -> Any:
    """A cluster that RAY_ADDRESS names, or one of this machine alone."""
    try:
        import ray
    except ImportError:
        raise NoRay('Ray is not installed; pip install "fthsdp[ray]", or use --engine local') from None
    fresh = {} if os.environ.get("RAY_ADDRESS") else {"num_cpus": jobs, "include_dashboard": False}
    try:
        ray.init(log_to_driver=False, logging_level="error", **fresh)
    except (ConnectionError, OSError, RuntimeError) as error:
        raise NoRay(f"cannot reach the Ray cluster: {error}; check RAY_ADDRESS") from None
    return ray
