"""Runs a script that was started without a launcher as a job of one replica, with a store in its own
process (docs/checkpoints.md)."""

import contextlib
import os
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.control.leader_requests import tell_leaders
from ftruntime.observe import inform
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.description import Program
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.embedded import EmbeddedStore
from ftruntime.stores.query import Connect
from ftruntime.system.threads import RankThread
from ftruntime.train.model.replica_collectives import at_first_rank, first_given, of_first_rank
from ftruntime.wire import Endpoint, Loop, checked_token
from ftruntime.wire.interface import local_address

from .environment import Environment, environment
from .restarts import Begun, Request, Restarts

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
        self._recording: threading.Thread | None = None
        self._taken: ConfigError | None = None
        self._position = int(os.environ.get("RANK", "0"))
        self._restarts = Restarts(job, request)
        self.begun = Begun()
        host = _first_rank_address()
        place = self._ask(lambda: self._restarts.likely_place(saves))
        own = at_first_rank(self._position, lambda: self._serve(host))
        self.variables = {**os.environ, **own, "FTHSDP_CHECKPOINTS": place}

    def begin(
        self, script: Mapping[str, str], program: Program | None, can_test: bool = False
    ) -> Environment:
        """Find or begin the job that has these settings, and return the environment with its checkpoints."""
        place = self.variables["FTHSDP_CHECKPOINTS"]
        self.begun = begun = self._ask(lambda: self._restarts.begin(script, program, place, can_test))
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
        self._await_record()
        with contextlib.suppress(OSError):  # the checkpoints report such a storage
            self._restarts.note(**changes)

    def record(self) -> None:
        """Note this start. All ranks must call it."""
        self._ask(self._restarts.record)

    def trains_on(self) -> None:
        """Note that a job whose loop had ended has got another step, while training goes on.

        Raises ConfigError if an earlier call has found that another process has taken the job.
        """
        if self._taken is not None:
            raise self._taken
        if self._restarts.lacks_record and not (self._recording and self._recording.is_alive()):
            self._recording = RankThread(target=self._record_late, name="ft-record", daemon=True)
            self._recording.start()

    def _record_late(self) -> None:
        try:
            with contextlib.suppress(OSError, BadCheckpoint):  # the checkpoints report such a storage
                self._restarts.record()
        except ConfigError as error:
            self._taken = error

    def _await_record(self) -> None:
        """Wait for ``trains_on``, whose note would otherwise replace a later one."""
        if self._recording is not None:
            self._recording.join()

    def _ask[T](self, act: Callable[[], T]) -> T:
        try:
            return at_first_rank(self._position, act)
        except (OSError, BadCheckpoint) as error:
            raise ConfigError(
                f"the job's checkpoints cannot be used: {error}; see FTHSDP_CHECKPOINTS"
            ) from None

    def _serve(self, host: str) -> dict[str, str]:
        self._loop = Loop()
        token = secrets.token_hex(16)
        self._store = EmbeddedStore(self._loop, None, checked_token(token), self._job, host)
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
        """Tell rank 0 in the background that this rank has got SIGTERM, which may reach only one host. Rank 0
        tells the job's next start."""
        if not self._position:
            with contextlib.suppress(OSError):
                self._restarts.leave()
            return
        at = Connect(self.variables["FTHSDP_STORE"], self._job, self.variables["FTHSDP_TOKEN"])
        RankThread(target=lambda: tell_leaders(at, "notice", [0]), daemon=True).start()

    def close(self) -> None:
        self._await_record()
        self._restarts.close()
        if self._thread is not None:
            self._loop.call(self._loop.stop)
            self._thread.join()
            self._store.close()
            self._thread = None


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
