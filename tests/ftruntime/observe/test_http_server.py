"""Idle connections neither use up the live page's process nor keep readers out."""

import contextlib
import socket
import urllib.request
from urllib.parse import urlsplit

import psutil

from ftruntime.observe.http_server import MOST_PENDING
from ftruntime.observe.serve import LivePage


def test_idle_connections_make_room_and_malformed_requests_print_nothing(capfd):
    with LivePage("0") as page, contextlib.ExitStack() as stack:
        at = ("127.0.0.1", urlsplit(page.url).port)
        reader = stack.enter_context(urllib.request.urlopen(f"{page.url}events", timeout=30))
        for _ in range(100):
            last = stack.enter_context(socket.create_connection(at, 30))
        last.sendall(b"GET / HTTP/1.0\r\nHost: [::1\r\n\r\n")
        assert last.recv(100) == b""
        assert stack.enter_context(urllib.request.urlopen(page.url, timeout=30)).status == 200
        held = [c for c in psutil.Process().net_connections("tcp") if c.laddr == at and c.raddr]
        assert len(held) <= MOST_PENDING + 1
        page.publish(1.0, ["up"])
        assert any(b'"up"' in line for line in reader)
    assert capfd.readouterr().err == ""
