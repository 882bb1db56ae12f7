"""Gives a Trainer one interface to its job, with a launcher (``Launched``) or without one (``Alone``)."""

import atexit
import contextlib
import gc
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, ClassVar, Final

import torch.distributed as dist

from ftruntime.launch.ranks.launched_rank import let_gloo_finish
from ftruntime.protocol.errors import ConfigError

from .membership.environment import Environment, environment
from .membership.life_numbers import counted
from .membership.restarts import Request
from .membership.standalone import TIMEOUTS, Standalone
from .model.replica_collectives import largest
from .process import RankProcess
from .runs.phases import Phase

THREADS_END_S: Final = 1.0
COLLECTED_BYTES: Final = 4 << 20  # a smaller state is not worth a run of the garbage collector


class Launched:
    """A replica of a launched job. ``phase`` is None for the script's first Trainer. Raises SystemExit if
    the process must restart to begin its next phase."""

    standalone: Standalone | None = None
    # By store and replica, what leads on from the last loop that this process has left.
    _next_phase: ClassVar[dict[tuple[str, int], Callable[[], Phase]]] = {}

    def __init__(self, has_phases: bool) -> None:
        self._follows = self._next_phase.get(_replica_of(environment())) if self._next_phase else None
        if self._follows is not None and not has_phases:
            raise ConfigError("a dry run has one Trainer: dry-run each phase by itself")
        self.phase = None if self._follows is None else self._follows()

    def find_job(self, settings: dict[str, Any]) -> None:
        self.me = counted(environment(), settings["job"])

    def key_of(self, process: RankProcess) -> str:
        return process.entry.key

    def check_turn(self) -> None:
        if self._follows is not self._next_phase.get(_replica_of(self.me)):
            raise ConfigError("this Trainer was made before another's loop ran: make it after that loop")

    def begin_loop(self, process: RankProcess, at_exit: Callable[[], None]) -> None:
        """Have the method ``at_exit`` called when Python ends. ``sys.exit`` calls no excepthook and closes no
        iterator that has a name, and by the time of ``atexit`` thread pools take no more work."""
        if process.config.save_last:
            reference = weakref.WeakMethod(at_exit)
            vars(threading)["_register_atexit"](lambda: (alive := reference()) and alive())

    def lead_on(self, next_phase: Callable[[], Phase]) -> None:
        self._next_phase[_replica_of(self.me)] = next_phase

    def left(self, release: Callable[[], None], is_settled: bool) -> None:
        """Release nothing: other replicas may fetch the state for as long as the process lives."""

    def close(self, has_ended: bool = False) -> None:
        """Do nothing: the store is the launcher's."""


class Alone:
    """The only replica of a job without a launcher. A process may run many such jobs, as a search does, so
    each first releases what the earlier ones have left. All ranks must construct it together."""

    standalone: Standalone | None = None
    phase = None

    def __init__(self, request: Request | None) -> None:
        atexit.unregister(let_gloo_finish)  # once for all jobs of the process
        atexit.register(let_gloo_finish)
        self._request = request
        self._remains = _Remains()
        _earlier_loops()[:] = [one for one in _earlier_loops() if not one.clear()]
        self._other_threads = weakref.WeakSet(threading.enumerate())

    def find_job(self, settings: dict[str, Any]) -> None:
        may_restart = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
        saves_last = settings.get("save_last", may_restart)
        saves = bool(settings["checkpoint_every"] or saves_last or settings.get("save_minutes"))
        self.standalone = self._own = Standalone(settings["job"], saves, self._request)
        settings.update(timeouts=TIMEOUTS, min_replicas=1)

    @property
    def me(self) -> Environment:
        return environment(self._own.variables)

    def key_of(self, process: RankProcess) -> str:
        return self._own.begun.key

    def check_turn(self) -> None:
        """Accept any order of loops, since each is a job of its own."""

    def begin_loop(self, process: RankProcess, at_exit: Callable[[], None]) -> None:
        process.pause_watchdogs(True)  # nobody waits for this replica, and a debugger may hold it
        process.drivers[0].after_notice = self._own.pass_notice_on
        if self._own.begun.is_later:
            self._own.note(goes_on=True)
        self._remains.note(process)
        _earlier_loops().append(self._remains)

    def lead_on(self, next_phase: Callable[[], Phase]) -> None:
        """Do nothing: the next Trainer is another job."""

    def left(self, release: Callable[[], None], is_settled: bool) -> None:
        """Call ``release`` now, or else when the next Trainer is made. One of several ranks must wait for
        that, because the others may still be in the loop, and would exit if they lost it."""
        self._remains.release = release
        if is_settled and self.me.ranks == 1:
            release()

    def close(self, has_ended: bool = False) -> None:
        """Stop the store, and wait briefly for the threads that the job has started."""
        self._remains.release, self._remains.is_released = None, True
        if self.standalone is None:
            return
        if has_ended:
            self._own.note(loop="followed" if self._own.begun.until else "ended")
        self._own.close()
        until = time.monotonic() + THREADS_END_S
        for thread in threading.enumerate():  # each refers to the model until it has ended
            if thread.name.startswith("ft-") and thread not in self._other_threads and thread.is_alive():
                thread.join(max(0.0, until - time.monotonic()))


class _Remains:
    """What is left of a job without a launcher. It keeps the model alive only through ``release``, which is
    set while the loop is left and the job is not released."""

    release: Callable[[], None] | None = None
    is_released = False

    def note(self, process: RankProcess) -> None:
        driver = process.drivers[0]
        self._group = process.entry.shelf.group if process.entry.shelf else None
        self._driver = weakref.ref(driver)
        self._is_large = driver.device.state.size_bytes >= COLLECTED_BYTES
        self._has_ranks = driver.config.ranks_per_replica > 1

    def clear(self) -> bool:
        """Release the job if all ranks have left its loop, and return whether they have."""
        may_go_on = self.release is None and not self.is_released
        if largest(may_go_on) if self._has_ranks else may_go_on:
            return False
        if self._has_ranks:
            self._retire()
        if self.release is not None:
            self.release()
        if self._group is not None and not self._is_writing():
            with contextlib.suppress(ValueError):  # the script has destroyed all groups
                dist.destroy_process_group(self._group)
        if self._is_large and self._driver() is not None:
            gc.collect()  # a job has reference cycles, and the collector does not count a GPU's memory
        return True

    def _is_writing(self) -> bool:
        driver = self._driver()
        return driver is not None and driver.checkpoint_writer.is_writing

    def _retire(self) -> None:
        if (driver := self._driver()) is not None:
            driver.is_retired = True
        largest(0)  # no rank closes its connections before all ignore that


def _earlier_loops() -> list[_Remains]:
    """Return this thread's list. Only the thread that has run a loop can give its signals back."""
    found: list[_Remains] = vars(threading.current_thread()).setdefault("_fthsdp_loops", [])
    return found


def _replica_of(me: Environment) -> tuple[str, int]:
    return str(me.store), me.replica
