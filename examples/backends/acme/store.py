"""A consensus store in a SQLite file, for jobs on one host: ``FTHSDP_STORE=sqlite:///tmp/job.db``."""

import contextlib
import sqlite3
import threading
import time

from msgspec.msgpack import decode, encode

from ftruntime.observe import Report
from ftruntime.stores import (
    Changed,
    RankEndpoints,
    StoreContent,
    StoreUnavailable,
    ThreadedClient,
)

POLL_S = 0.02
KEPT = 2000  # rows of news; a watcher that is further behind starts again from the current state
SCHEMA = """
pragma journal_mode = wal;
create table if not exists content (job text primary key, revision integer, value blob);
create table if not exists news (job text, revision integer, value blob, primary key (job, revision));
create table if not exists reports (job text, author text, value blob, primary key (job, author));
"""


def connect(loop, options, callbacks):
    return ThreadedClient(loop, callbacks, SqliteBackend(options.path, options.job))


class SqliteBackend:
    """Each request is one transaction on the job's row. Its news are appended in the same transaction."""

    def __init__(self, path, job):
        self.path, self.job = path, job
        self.db, self.lock, self.closed = None, threading.Lock(), threading.Event()

    @contextlib.contextmanager
    def transaction(self, mode="deferred"):
        with self.lock:
            if self.closed.is_set():
                raise StoreUnavailable("closed")
            try:
                if self.db is None:
                    db = sqlite3.connect(self.path, timeout=30, isolation_level=None, check_same_thread=False)
                    db.executescript(SCHEMA)
                    self.db = db
                with self.db:
                    yield self.db.execute(f"begin {mode}")
            except sqlite3.OperationalError as error:
                raise StoreUnavailable(f"{self.path}: {error}") from None

    def load(self, db):
        row = db.execute("select revision, value from content where job = ?", (self.job,)).fetchone()
        return (0, StoreContent()) if row is None else (row[0], StoreContent(row[1]))

    def update(self, change):
        with self.transaction("immediate") as db:
            revision, content = self.load(db)
            answer = change(content)
            if content.modified:
                db.execute("replace into content values (?, ?, ?)", (self.job, revision + 1, bytes(content)))
                db.execute(
                    "insert into news values (?, ?, ?)", (self.job, revision + 1, encode(content.news))
                )
                db.execute("delete from news where job = ? and revision <= ?", (self.job, revision - KEPT))
        return answer

    def execute(self, request):
        return self.update(lambda content: content.execute(request, time.time()))

    def sit(self, seat):
        self.update(lambda content: content.announce(seat))

    def watch(self):
        with self.transaction() as db:
            seen, content = self.load(db)
        yield content.state()
        while not self.closed.wait(POLL_S):
            if content.next_expiry <= time.time():
                self.update(lambda content: content.expire(time.time()))
            with self.transaction() as db:
                query = "select revision, value from news where job = ? and revision > ? order by revision"
                rows = db.execute(query, (self.job, seen)).fetchall()
                content = self.load(db)[1] if rows else content
            for revision, news in rows:
                if revision != seen + 1:
                    return
                yield from decode(news, type=list[Changed | RankEndpoints])
                seen = revision

    def publish(self, report):
        with self.transaction("immediate") as db:
            author = f"{report.source} {report.replica}"
            db.execute("replace into reports values (?, ?, ?)", (self.job, author, encode(report)))

    def look(self):
        with self.transaction() as db:
            rows = db.execute("select value from reports where job = ?", (self.job,)).fetchall()
            return self.load(db)[1].state().view, tuple(decode(row[0], type=Report) for row in rows)

    def close(self):
        self.closed.set()
        with self.lock:
            if self.db is not None:
                self.db.close()
