"""A consensus store in a folder, for testing the conformance suite. It is correct, and subclasses can break
it. One file has the content and the latest news, and each write replaces that file under a lock."""

import contextlib
import fcntl
import threading
import time

from msgspec.msgpack import decode, encode

from ftruntime.observe import Report
from ftruntime.stores import Changed, RankEndpoints, StoreContent

KEPT = 1000  # entries of news


class FolderBackend:
    def __init__(self, path, job):
        self.folder, self.closed = path, threading.Event()
        path.mkdir(exist_ok=True)

    @contextlib.contextmanager
    def locked(self):
        with open(self.folder / "lock", "a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def load(self):
        """The content, the number of its changes, and the news of the latest."""
        with self.locked():
            return self.parse(self.folder / "state")

    def parse(self, file):
        stored, number, news = decode(file.read_bytes()) if file.exists() else (b"", 0, [])
        return StoreContent(stored), number, news

    def save(self, file, data):
        (self.folder / "next").write_bytes(data)
        (self.folder / "next").replace(file)

    def update(self, change):
        with self.locked():
            content, number, news = self.parse(self.folder / "state")
            answer = change(content)
            if content.modified:
                news = [*news, encode(content.news)][-KEPT:]
                self.save(self.folder / "state", encode((bytes(content), number + 1, news)))
        return answer

    def execute(self, request):
        return self.update(lambda content: content.execute(request, time.time()))

    def sit(self, seat):
        self.update(lambda content: content.announce(seat))

    def begin(self):
        content, number, _ = self.load()
        return content.state(), number

    def watch(self):
        state, seen = self.begin()
        yield state
        while not self.closed.wait(0.05):
            content, number, news = self.load()
            if number - seen > len(news):
                return
            for entry in news[len(news) - (number - seen) :]:
                yield from decode(entry, type=list[Changed | RankEndpoints])
            seen = number
            if content.next_expiry <= time.time():
                self.update(lambda content: content.expire(time.time()))

    def name_of(self, report):
        return f"{report.source} {report.replica}.report"

    def publish(self, report):
        with self.locked():
            self.save(self.folder / self.name_of(report), encode(report))

    def look(self):
        reports = [decode(file.read_bytes(), type=Report) for file in self.folder.glob("*.report")]
        return self.load()[0].state().view, tuple(reports)

    def close(self):
        self.closed.set()
