"""Runs a script that was started without a launcher as a job of one replica, with a store in its own
process (docs/alone.md)."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.choice import RecordedStep
from ftruntime.launch.orders.leader_requests import Teller
from ftruntime.observe import inform
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.description import Program
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores._in_memory import InMemoryStore
from ftruntime.stores.query import Connect
from ftruntime.threads import RankThread
from ftruntime.train.model.replica_collectives import at_first_rank, first_given, of_first_rank
from ftruntime.wire import Endpoint, Loop, checked_token
from ftruntime.wire.interface import local_address

from .environment import Environment, environment
from .restarts import Begun, Request, Restarts

T = TypeVar("T")
LOOPBACK: Final = "127.0.0.1"
ANY_PORT: Final = 9  # for looking up a route; nothing is sent
DAY_S: Final = 86_400.0
# Nobody waits for this replica, and a debugger may hold it for long.
TIMEOUTS: Final = Timeouts(chunk=DAY_S, round=3 * DAY_S, seal=DAY_S, close=4 * DAY_S, lease=4 * DAY_S)


def launched() -> bool:
    """Return whether any variable that identifies a job is set. ``environment`` reports those that are
    missing."""
    return any(os.environ.get(name) for name in ("FTHSDP_REPLICA", "FTHSDP_REPLICAS", "FTHSDP_STORE"))


class Standalone:
    """Serves a store at rank 0, and provides in ``variables`` the environment that a launcher would have set.

    All ranks must construct it together. If the job ``saves`` checkpoints and FTHSDP_CHECKPOINTS is not set,
    they go to a new folder. Which job this is stays open until ``begin``. Raises ConfigError.
    """

    def __init__(self, job: str, saves: bool, request: Request | None = None) -> None:
        self._thread: threading.Thread | None = None
        self._job = job
        self._position = int(os.environ.get("RANK", "0"))
        self._next_trainer = _announce_trainer()  # it may change a note that is read below
        self._restarts = Restarts(job, request)
        self.begun = Begun()
        host = _first_rank_address()
        place = self._ask(lambda: self._restarts.likely_place(saves))
        own = at_first_rank(self._position, lambda: self._serve(host))
        self.variables = {**os.environ, **own, "FTHSDP_CHECKPOINTS": place}

    def begin(
        self, script: Mapping[str, str], program: Program | None, is_testable: bool = False
    ) -> Environment:
        """Find or begin the job that has these settings, and return the environment with its checkpoints."""
        saves = bool(self.variables["FTHSDP_CHECKPOINTS"])
        self.begun = begun = self._ask(lambda: self._restarts.begin(script, program, saves, is_testable))
        self.variables.update(
            FTHSDP_CHECKPOINTS=begun.place, FTHSDP_JOB_ID=begun.job_id, FTHSDP_BEGIN_WITH=begun.begin_with
        )
        me = environment(self.variables)
        if me.position == 0:
            where = (
                f"checkpoints go to {begun.place}" if begun.place else "give save_every= to get checkpoints"
            )
            inform(f"no launcher: training as one replica, with world size {me.ranks}; {where}")
        return me

    def note(self, **changes: Any) -> None:
        """Change fields of the job's note. It has no effect at ranks other than 0."""
        with contextlib.suppress(OSError):  # the checkpoints report such a storage
            self._restarts.note(**changes)

    def trains_on(self) -> None:
        with contextlib.suppress(OSError):
            self._restarts.trains_on()

    def remember(self, step: RecordedStep) -> None:
        self._restarts.remember(step)

    def at_second_trainer(self, act: Callable[[], None]) -> None:
        """Call ``act`` once the command is known to make several Trainers, which may be now or never."""
        if self.begun.has_siblings or self._next_trainer.is_made:
            act()
        else:
            self._next_trainer.waiting = act

    def amend(self, **changes: Any) -> None:
        with contextlib.suppress(OSError, BadCheckpoint):
            self._restarts.amend(**changes)

    def refuse(self, why: str, is_other_trial: bool = False) -> None:
        """Give back the job that this start has taken, and raise ConfigError. All ranks must call it."""
        self._ask(lambda: self._restarts.refuse(why, is_other_trial))

    def _ask(self, act: Callable[[], T]) -> T:
        try:
            return at_first_rank(self._position, act)
        except (OSError, BadCheckpoint) as error:
            raise ConfigError(
                f"the job's checkpoints cannot be used: {error}; see FTHSDP_CHECKPOINTS"
            ) from None

    def _serve(self, host: str) -> dict[str, str]:
        self._loop = Loop()
        token = secrets.token_hex(16)
        self._store = InMemoryStore(self._loop, checked_token(token), self._job, host)
        self._thread = RankThread(target=self._loop.run, name="ft-store", daemon=True)
        self._thread.start()
        return {
            "FTHSDP_REPLICA": "0",
            "FTHSDP_REPLICAS": "1",
            "FTHSDP_STORE": str(self._store.endpoint),
            "FTHSDP_TOKEN": token,
            "FTHSDP_INTERFACE": "",  # each rank listens on its route to the store
            "TORCHELASTIC_RESTART_COUNT": "0",  # the store is new, and has seen no earlier life
        }

    def pass_notice_on(self) -> None:
        """Tell rank 0 in the background that this rank has got SIGTERM, which may reach only one host."""
        at = Connect(self.variables["FTHSDP_STORE"], self._job, self.variables["FTHSDP_TOKEN"])
        RankThread(target=lambda: Teller(at, "notice", [0]).tell(), daemon=True).start()

    def close(self) -> None:
        if self._thread is not None:
            self._loop.call(self._loop.stop)
            self._thread.join()
            self._store.close()
            self._thread = None


class _NextTrainer:
    """Says whether the process has made a later Trainer, and holds the call that waits for one."""

    is_made = False
    waiting: Callable[[], None] | None = None


def _announce_trainer() -> _NextTrainer:
    """Make the call that has waited for this Trainer, and return the record of the next one. That hangs on
    the main thread, since simulated processes share modules."""
    by_pid: dict[int, _NextTrainer] = vars(threading.main_thread()).setdefault("_fthsdp_next_trainer", {})
    this = by_pid.get(os.getpid(), _NextTrainer())
    following = by_pid[os.getpid()] = _NextTrainer()
    this.is_made = True
    act, this.waiting = this.waiting, None
    if act is not None:
        act()
    return following


def _first_rank_address() -> str:
    """Return, at rank 0, its address on the route to another host of the job, or loopback if there is none.
    All ranks must call it."""
    ranks = os.environ.get("WORLD_SIZE", "1")
    if ranks in ("1", os.environ.get("LOCAL_WORLD_SIZE")):
        return LOOPBACK
    interface = os.environ.get("FTHSDP_INTERFACE", "")
    # At its own host, the name of rank 0's host may stand for a loopback address.
    name = of_first_rank(os.environ.get("MASTER_ADDR") or socket.gethostname())
    own = local_address(interface, Endpoint(name, ANY_PORT))
    other = first_given("" if own == of_first_rank(own) else own)
    return LOOPBACK if other is None else local_address(interface, Endpoint(other.value, ANY_PORT))
