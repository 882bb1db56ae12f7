"""A page that follows a running job: read-only, over server-sent events, without external resources.

It listens on loopback unless a host is named; then requests need the token in the printed address. The server
keeps the changes of replicas' states, so a page that is opened late shows the whole run.
"""

import hmac
import ipaddress
import json
import secrets
from collections import deque
from collections.abc import Iterable
from contextlib import AbstractContextManager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib.resources import files
from threading import Condition
from typing import Any
from urllib.parse import parse_qs, urlsplit

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import is_whole_number
from ftruntime.wire import Endpoint

from .http_server import BoundedServer

PAGES = files("ftruntime.observe") / "page"
LOOPBACK = "127.0.0.1"
MOST_CHANGES = 20_000  # older state changes are dropped
MOST_READERS = 64
BEAT_S = 10.0  # keep-alive interval, which detects disconnected readers
HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Content-Security-Policy": "default-src 'none'; connect-src 'self'; script-src 'unsafe-inline'; "
    "style-src 'unsafe-inline'; frame-ancestors 'none'",
}

Frame = dict[str, Any]


def address(text: str) -> tuple[str, int]:
    """Parse "8080" or "0.0.0.0:8080" into a host, by default loopback, and a port. Raises ConfigError."""
    host, colon, port = text.rpartition(":")
    if not is_whole_number(port) or int(port) > 65535 or (colon and not host):
        raise ConfigError(
            f"--serve {text} does not fit; write a port, as 8080, or host and port, as 0.0.0.0:8080"
        )
    return host.strip("[]") or LOOPBACK, int(port)


class LivePage(AbstractContextManager["LivePage"]):
    """A context manager that serves the page from background threads until it is closed.

    url: the page's address, with the token if there is one
    Raises ConfigError if the address cannot be bound.
    """

    def __init__(self, where: str) -> None:
        host, port = address(where)
        self.token = "" if _is_local(host) else secrets.token_urlsafe(24)
        query = f"?token={self.token}" if self.token else ""
        self._news = Condition()
        self._frame: Frame = {}
        self._number = 0
        self._changes: deque[tuple[float, list[str]]] = deque(maxlen=MOST_CHANGES)
        self._closed = False
        self.readers = 0
        try:
            self._server = _Server((host, port), self)
        except OSError as error:
            raise ConfigError(f"--serve {where}: {error.strerror or error}; choose another port") from None
        self.url = f"http://{Endpoint(host, self._server.server_address[1])}/{query}"
        self._server.start()

    def __exit__(self, *error: object) -> None:
        self.close()

    def recall(self, changes: Iterable[tuple[float, list[str]]]) -> None:
        """Add the replicas' states at times before the first ``publish``."""
        with self._news:
            self._changes.extend(changes)

    def publish(self, time: float, states: list[str], **facts: Any) -> None:
        """Publish the job's status at ``time`` (seconds).

        states: each replica's state: "up", "down", "restarting" or "finished"; others mean recovering
        facts:  the other fields of the update: title, step, steps (if they are known), facts (name -> text).
                A real job adds status, alerts (lines), tables, and stale_seconds, the age at which the page
                treats the update as out of date. It may add until, the time at which the chart ends, marks,
                the (time, replica) of failures whose states are not known, and a note on the chart
        """
        with self._news:
            if not self._changes or self._changes[-1][1] != states:
                self._changes.append((time, states))
            self._frame = {"time": time, "states": states, **facts}
            self._number += 1
            self._news.notify_all()

    def close(self) -> None:
        """Send all readers the final frame, and stop the server."""
        with self._news:
            self._closed = True
            self._news.notify_all()
        self._server.close()

    def after(self, number: int) -> tuple[int, Frame | None]:
        """Wait for a status update (a *frame*) newer than ``number``, and return its number and the frame.
        The frame is None if none comes within ``BEAT_S`` seconds.

        A new reader (number 0) also gets all kept state changes. The last frame has "ended".
        """
        with self._news:
            self._news.wait_for(lambda: self._number > number or self._closed, BEAT_S)
            if self._closed:
                return -1, {**self._frame, "ended": True}
            if self._number <= number:
                return number, None
            return self._number, self._frame if number else {**self._frame, "changes": list(self._changes)}


def _is_local(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class _Server(BoundedServer):
    def __init__(self, where: tuple[str, int], page: LivePage) -> None:
        self.page = page
        super().__init__(*where, _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        path, page = urlsplit(self.path), self.server.page
        if not self._may(parse_qs(path.query).get("token", [""])[0]):
            self.send_error(HTTPStatus.FORBIDDEN, "The address lacks the token, or names another host")
        elif path.path == "/":
            content = (PAGES / "live.html").read_bytes().replace(b"/* style */", style().encode())
            self._head("text/html; charset=utf-8", len(content))
            self.wfile.write(content)
        elif path.path == "/events" and page.readers < MOST_READERS:
            page.readers += 1
            self.server.admit(self.connection)
            try:
                self._events(page)  # The server ignores the error of a reader that has gone.
            finally:
                page.readers -= 1
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _may(self, token: str) -> bool:
        """Whether the request has the token or, on loopback, a local Host header (against DNS rebinding)."""
        page = self.server.page
        if page.token:
            return hmac.compare_digest(token.encode(), page.token.encode())
        return _is_local(urlsplit(f"//{self.headers.get('Host', '')}").hostname or "")

    def _events(self, page: LivePage) -> None:
        self._head("text/event-stream")
        number = 0
        while number >= 0:
            number, frame = page.after(number)
            line = ": still here\n\n" if frame is None else f"data: {json.dumps(frame)}\n\n"
            self.wfile.write(line.encode())
            self.wfile.flush()

    def _head(self, kind: str, length: int | None = None) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", kind)
        if length is not None:
            self.send_header("Content-Length", str(length))
        for name, value in HEADERS.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Keep request logs out of the job's standard error."""


def style() -> str:
    """Return the style sheet that all HTML pages of the project share."""
    return (PAGES / "page.css").read_text(encoding="utf-8")
