"""Serves the store for a test job of real processes, and reads the job's history from it."""

from faultinject.journals.heads import _latest, _replayed, _watched
from faultinject.journals.scratch import Scratch
from ftruntime.stores import Where
from tests.ftruntime.stores.etcd import Etcd
from tests.ftruntime.stores.served import TOKEN, start_store


class EmbeddedHost:
    """The embedded store in ``folder``, with all of its history."""

    def __init__(self, folder):
        self._folder = folder
        self._process, endpoint = start_store(folder)
        self.where = Where((endpoint,))

    def kill(self):
        self._process.kill()
        self._process.wait()
        self._process.stdout.close()

    close = kill

    def start(self):
        self._process, _ = start_store(self._folder, self.where.endpoints[0].port)

    @property
    def dead(self):
        return self._process.poll() is not None

    @property
    def pid(self):
        return self._process.pid

    def heads(self):
        """What the log says of the head, from the store's own write-ahead log."""
        return list(_latest(_replayed(self._folder), Scratch()))


class EtcdHost:
    """A real etcd, whose history nobody compacts."""

    def __init__(self, folder):
        folder.mkdir()
        self._server = Etcd(folder)
        self.where = Where(tuple(self._server.endpoints), "etcd")
        self.set_full = self._server.set_full
        self.kill, self.start, self._past = self._server.kill, self._server.start, None

    def close(self):
        if self._past is None:
            from ftruntime.stores.etcd import history

            self._past = list(history(self.where.endpoints, TOKEN.encode(), "job"))
            self._server.close()

    def heads(self):
        return list(_latest(_watched(self._past), Scratch()))
