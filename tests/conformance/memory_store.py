"""An in-process consensus store for testing the conformance suite. It is correct, and subclasses can break
it."""

from conformance.stores import Served
from ftruntime.protocol import store as s
from ftruntime.protocol.register import Register
from ftruntime.stores import StoreCallbacks
from ftruntime.stores.messages import Changed, CurrentState, RankEndpoints
from ftruntime.stores.snapshot import sit
from ftruntime.stores.watch_delivery import WatchDelivery
from ftruntime.wire import Endpoint, Loop

NOWHERE = Endpoint("127.0.0.1", 1)


class MemoryStore:
    """What it keeps outlives ``restart``. Subclasses break one method each."""

    def __init__(self) -> None:
        self.register, self.seats, self.clients = Register(), {}, []
        self.served = Served(NOWHERE, self.connect, self.restart)

    def connect(self, loop: Loop, endpoint: Endpoint, callbacks: StoreCallbacks):
        client = self.new_client(loop, callbacks)
        self.clients.append(client)
        client.tell(self.current_state())
        return client

    def new_client(self, loop, callbacks):
        return MemoryClient(self, loop, callbacks)

    def current_state(self):
        return CurrentState(self.register.view(), tuple(self.seats.values()))

    def restart(self):
        for client in self.clients:
            client.tell(self.current_state())

    def execute(self, request, now):
        return self.register.execute(request, now)

    def expire_due(self, now):
        self.register.expire_due(now)

    def sit(self, seat):
        return sit(self.seats, seat)

    def spread(self):
        """Tell all who watch what has changed."""
        changes, self.register.changes = self.register.changes, []
        for client in self.clients:
            for change in changes:
                client.tell(Changed(change))

    def left(self, client):
        self.clients.remove(client)


class MemoryClient:
    up, reason, pending = True, "", 0

    def __init__(self, store, loop, callbacks):
        self._store, self._loop, self._callbacks, self._news = (
            store,
            loop,
            callbacks,
            WatchDelivery(callbacks),
        )

    def tell(self, message):
        self.pending += 1
        self._loop.soon(lambda: self._deliver(message))

    def _deliver(self, message):
        self.pending = max(0, self.pending - 1)
        self._news.tell(message)

    def ask(self, call, request):
        now = self._loop.now()
        self._store.expire_due(now)
        answer = self._store.execute(request, now)
        self._loop.soon(lambda: self._callbacks.answer(call, answer))
        self._store.spread()
        if isinstance(request, s.Renew):
            self._loop.after(request.ttl, self._look)

    def _look(self):
        self._store.expire_due(self._loop.now())
        self._store.spread()

    def announce(self, seat):
        if self._store.sit(seat):
            for client in self._store.clients:
                client.tell(RankEndpoints((seat,)))

    def publish(self, report):
        """Nobody looks."""

    def drain(self, seconds):
        """Nothing is on its way."""

    def close(self):
        if self in self._store.clients:
            self._store.left(self)
