"""Checks the TCP link over which a restarted replica fetches its state, and the checkpoint storage."""

import contextlib
import hashlib
import os
import secrets
import socket
import time
from typing import Final

import msgspec

from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.object_path import location
from ftruntime.wire.ends import family

from .findings import Finding
from .ring import Site

SOCKET_S: Final = 60.0
STATE_GB: Final = 100  # about what a host of eight GPUs holds
BLOCK_BYTES: Final = 1 << 20


def link(site: Site) -> Finding:
    """Measure the speed of one TCP connection between the addresses at which ranks would listen."""
    with socket.create_server((site.address, 0), family=family(site.address)) as listener:
        listener.settimeout(SOCKET_S)
        theirs = msgspec.json.decode(site.swap(msgspec.json.encode(listener.getsockname()[:2])))
        sends = site.request.index == 1
        connection = socket.create_connection(tuple(theirs), SOCKET_S) if sends else listener.accept()[0]
    block = bytearray(BLOCK_BYTES)
    size = max(1, site.request.size_bytes // BLOCK_BYTES) * BLOCK_BYTES
    with connection:
        connection.settimeout(SOCKET_S)
        began_s = time.perf_counter()
        left = size
        while left:
            part = memoryview(block)[:left]
            if not (moved := connection.send(part) if sends else connection.recv_into(part)):
                raise ConnectionError("the other process has closed the connection")
            left -= moved
        seconds = max(time.perf_counter() - began_s, 1e-9)
    if sends:  # its own time ends when the last bytes are in its buffer
        seconds = float(site.swap(b""))
    else:
        site.swap(str(seconds).encode())
    where = f"from {site.address} to {theirs[0]}" if site.request.remote else "within this host"
    return Finding(
        "", "ok", f"one TCP connection {where} carries {_speed(size, seconds)}", {"seconds": seconds}
    )


def storage(site: Site) -> Finding:
    """Check the checkpoint storage: write a file there, and read the file that the peer process wrote."""
    if not site.request.checkpoints:
        site.swap(b"null")
        return Finding("", "skipped", "give --checkpoints to test it")
    place = location(site.request.checkpoints)
    name = f"doctor-{secrets.token_hex(8)}"
    content = os.urandom(site.request.size_bytes)
    try:
        began_s = time.perf_counter()
        durable(place / name, content)
        write_s = time.perf_counter() - began_s
    except OSError as error:
        site.swap(b"null")
        return Finding("", "failed", f"{place} cannot be written: {error}")
    own = name, hashlib.sha256(content).hexdigest()
    if (theirs := msgspec.json.decode(site.swap(msgspec.json.encode(own)))) is None:
        (place / name).unlink()
        return Finding("", "failed", "the other host has written nothing: give both the same --checkpoints")
    try:
        began_s = time.perf_counter()
        content = (place / theirs[0]).read_bytes()
        read_s = time.perf_counter() - began_s
    except OSError as error:
        return Finding(
            "", "failed", f"the other process's file cannot be read, so {place} is not shared: {error}"
        )
    finally:
        site.swap(b"")
        with contextlib.suppress(OSError):
            (place / name).unlink()
    if hashlib.sha256(content).hexdigest() != theirs[1]:
        return Finding("", "failed", f"{place} has returned OTHER bytes than were written")
    text = f"one writer: {_speed(len(content), write_s)}; one reader: {_speed(len(content), read_s)}"
    return Finding("", "ok", text, {"write_seconds": write_s, "read_seconds": read_s})


def _speed(size: int, seconds: float) -> str:
    rate = size / seconds / 1e9
    return f"{rate:.2f} GB/s, or {STATE_GB / rate:.0f} s for {STATE_GB} GB"
