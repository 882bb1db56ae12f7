"""Defines ``RankDevice``, which bundles a rank's state, gradients, all-reduce results and snapshots."""

from collections.abc import Callable

from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.driver.worker import Order, Trainee, Worker
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.plan import beginning
from ftruntime.wire import Loop

from .gradient_blocks import memory_of_sums, takes_scales
from .gradients import Gradients
from .rank_state import RankState
from .round_sums import RoundSums
from .snapshots import Snapshots
from .threads import DeviceThreads


class RankDevice:
    """Owns a rank's ``state``, its ``gradients``, their ``sums``, and the ``snapshots`` of the state.

    Their methods are called on the control thread. Long work runs on the training thread or in the
    background, and reports back through the loop. ``failed`` gets any exception of a background thread.
    With ``inline``, background work runs at once instead.
    """

    def __init__(
        self,
        loop: Loop,
        trainee: Trainee,
        worker: Worker,
        memory: ComputeMemory,
        *,
        config: JobConfig,
        audit: bool,
        failed: Callable[[BaseException], object],
        inline: bool = False,
    ) -> None:
        self._threads = DeviceThreads(loop, failed, inline)
        self.state = RankState(loop, trainee, worker, memory, self._threads, beginning(config), audit)
        self.gradients = Gradients(
            loop,
            self.state,
            self._threads,
            config.ftar.buckets,
            check_finite=config.not_finite == "exclude",
            scaled=takes_scales(memory, config),
            audit=audit,
            sums_in=memory_of_sums(memory, config),
        )
        self.sums = RoundSums(loop, self.state, self.gradients, self._threads)
        self.snapshots = Snapshots(loop, self.state, self._threads, config.catch_up.ranges)

    def threads(self) -> dict[str, Callable[[Callable[[], None]], object]]:
        """Return, by name, a function that queues a task for each thread that uses the device."""
        return {
            "training": lambda task: self.state.worker.put(Order(task, lambda: None)),
            **self._threads.by_name(),
        }

    def resources(self) -> dict[str, int]:
        return {**self.sums.resources(), **self.snapshots.resources()}

    def close(self) -> None:
        self.snapshots.pause_serving(False)
        self.state.worker.put(None)
        self._threads.close()
