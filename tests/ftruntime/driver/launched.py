"""A job run by the commands that users type, and watched through its store."""

import contextlib
import time

import psutil

from ftruntime.protocol import store as s
from ftruntime.stores import StoreCallbacks, connect, where
from ftruntime.stores.query import Connect, look
from ftruntime.stores.tcp.guarded import PRIVATE_NETWORK
from ftruntime.wire import Loop, PeerIdentity
from tests.ftruntime.stores.served import TOKEN
from tests.processes import Processes

SCRIPT = ["--", "-m", "tests.ftruntime.driver.launched_rank"]


def listening(process):
    """The address of each listening socket of ``process`` and its descendants, whatever library opened it."""
    top, sockets = psutil.Process(process.pid), []
    for one in (top, *top.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):  # libraries run short commands on import
            sockets += one.net_connections("inet")
    return without_private(found.laddr.ip for found in sockets if found.status == psutil.CONN_LISTEN)


def without_private(addresses):
    """Torch's servers behind gates are on loopback; tests/ftruntime/stores/test_guarded.py shows them to be
    closed."""
    return [address for address in addresses if not address.startswith(PRIVATE_NETWORK)]


class Launched(Processes):
    """A job in ``folder``, whose store will be at ``store``. ``variables`` are set for all its processes.

    commit_times:  when each step was seen
    rollbacks:     (from step, to step)
    """

    patience_s = 150.0

    def __init__(self, folder, store, token=TOKEN, job="job", **variables):
        super().__init__(folder, **{"FTHSDP_TOKEN": token, **variables})
        self.working_directory = None  # ``folder`` is the run folder, and commands run where the caller is
        self.loop = Loop()
        self.head, self.commit_times, self.rollbacks = None, [], set()
        self._at = Connect(store, job, token)
        self._client = self._connect()

    def _connect(self):
        callbacks = StoreCallbacks(lambda call, answer: None, self._changed, lambda ranks: None)
        who = PeerIdentity("observer", self._at.job)
        return connect(self.loop, where(self._at.store), self._at.token.encode(), who, callbacks)

    def follow(self, store):
        """The store has moved."""
        self._client.close()
        self._at = Connect(store, self._at.job, self._at.token)
        self._client = self._connect()

    def _changed(self, change):
        if isinstance(change, s.HeadChanged):
            if change.head.end.step > self.step:
                self.commit_times.append(time.monotonic())
            self.head = change.head
            if self.head.rollback is not None:
                self.rollbacks.add((self.head.rollback.from_step, self.head.rollback.to_step))

    @property
    def step(self):
        return 0 if self.head is None else self.head.end.step

    @property
    def incarnations(self):
        return [number for number, _ in self.head.incarnations]

    def start(self, *command, **variables):
        self.processes = self.running()  # a soak test starts thousands
        return super().start(*command, **variables)

    def diagnosis(self):
        return f"{self.head and self.head.plan}\n{super().diagnosis()}"

    def status(self):
        return look(self._at)

    def sleep(self, seconds):
        over = []
        self.loop.after(seconds, lambda: over.append(True))
        while not over:
            self.loop.turn()

    def all_train(self, steps=2):
        """Until all replicas have trained a step that is at least ``steps`` from now."""
        goal = self.step + steps
        self.until(lambda: self.step >= goal and len(self.head.end.contributors) == len(self.incarnations))

    @contextlib.contextmanager
    def restarting(self, replica):
        """Around a fault after which ``replica``, and no other, comes back as a new life."""
        before = self.incarnations
        self.note("fault", kind="crash", replica=replica)
        yield
        self.until(lambda: self.incarnations[replica] > before[replica])
        self.all_train()
        before[replica] = self.incarnations[replica]
        assert self.incarnations == before, self.output[-4000:]

    def close(self):
        super().close()
        self._client.close()
