"""Worker processes for ``fuzz``, ``validate`` and the mutants: on this machine, or on a Ray cluster.

This file must not import the protocol: a mutant's worker must change the protocol before importing it.
"""

import multiprocessing
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from functools import partial
from threading import Thread
from typing import Any

LOCAL, RAY = ENGINES = ("local", "ray")
AHEAD = 3  # batches that wait for each process, so that none is idle while the first is slow

Run = Callable[[Any, range], list[Any]]
Wait = Callable[[], list[Any]]  # returns the results of one batch when it is done


class PoolError(Exception):
    """A process has died, or Ray cannot be used. The message is one line with a remedy."""


@contextmanager
def process_pool(jobs: int, tasks_each: int | None = None) -> Iterator[ProcessPoolExecutor]:
    """Give a pool of ``jobs`` processes, each replaced after ``tasks_each`` tasks. Raises PoolError."""
    spawn = multiprocessing.get_context("spawn")  # the fork of a process with threads may hang
    pool = ProcessPoolExecutor(jobs, spawn, _obey_the_parent, max_tasks_per_child=tasks_each)
    try:
        yield pool
    except BrokenProcessPool:
        raise PoolError("a process died (out of memory?); lower --jobs") from None
    finally:
        pool.shutdown(wait=True, cancel_futures=True)


def _obey_the_parent() -> None:
    """Make this worker ignore Ctrl-C and exit when its parent does. An orphan would wait for ever."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    end_with_parent(1)


def end_with_parent(status: int, after_s: float = 0.0) -> None:
    """End this process when its parent has exited, whatever its threads are waiting for."""

    def end() -> None:
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()
        time.sleep(after_s)
        os._exit(status)

    Thread(target=end, name="parent", daemon=True).start()


def in_order(run: Run, asked: Any, batches: Iterator[range], jobs: int, engine: str) -> Iterator[Any]:
    """Call ``run(asked, batch)`` for each of ``batches`` in ``jobs`` processes, and yield the items of the
    results in the order of the batches.

    ``batches`` may be endless. Raises PoolError.
    """
    waiting: deque[Wait] = deque()
    processes = _ray if engine == RAY else _local
    with processes(run, jobs) as submit:
        for numbers in batches:
            waiting.append(submit(asked, numbers))
            if len(waiting) >= AHEAD * jobs:
                yield from waiting.popleft()()
        while waiting:
            yield from waiting.popleft()()


@contextmanager
def _local(run: Run, jobs: int) -> Iterator[Callable[[Any, range], Wait]]:
    with process_pool(jobs) as pool:
        yield lambda asked, numbers: pool.submit(run, asked, numbers).result


@contextmanager
def _ray(run: Run, jobs: int) -> Iterator[Callable[[Any, range], Wait]]:
    """Use the cluster that RAY_ADDRESS names, or start one of ``jobs`` processors on this machine."""
    try:
        import ray
    except ImportError:
        raise PoolError('Ray is not installed; pip install "fthsdp[ray]", or use --engine local') from None
    fresh = {} if os.environ.get("RAY_ADDRESS") else {"num_cpus": jobs, "include_dashboard": False}
    try:
        ray.init(log_to_driver=False, logging_level="error", **fresh)
    except (OSError, RuntimeError) as error:
        raise PoolError(f"cannot reach the Ray cluster: {error}; check RAY_ADDRESS") from None
    task = ray.remote(num_cpus=1)(run)
    try:
        yield lambda asked, numbers: partial(ray.get, task.remote(asked, numbers))
    except ray.exceptions.WorkerCrashedError as error:
        raise PoolError(f"a process of the cluster died (out of memory?): {error}") from None
    finally:
        ray.shutdown()
