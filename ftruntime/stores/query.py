"""A single query to a store for the status of its job."""

import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from ftruntime import wire
from ftruntime.observe.report import Report
from ftruntime.observe.status import status
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.store import View
from ftruntime.stores.messages import StatusReply, StatusRequest
from ftruntime.stores.seam import Client, StoreCallbacks, StoreUnavailable
from ftruntime.stores.where import connect as client_of
from ftruntime.stores.where import etcd_backend, read_content
from ftruntime.stores.where import where as parsed
from ftruntime.system.files import read_bounded
from ftruntime.system.formats import checked_json

CONNECT = "connect.json"  # in the folder of a run: where its store is, and the token; readable by its owner
FORMAT = 1  # of that file, which has no number
decode_looked = wire.decoder(StatusReply)


class Unreachable(Exception):
    """The store did not answer; the message says why."""


class Connect(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A store's address, and the name and token of its job, as kept in a run's ``connect.json``."""

    store: str
    job: str
    token: str

    def client(self, loop: wire.Loop, kind: str, callbacks: StoreCallbacks) -> Client:
        """Connect to the store as a peer of that ``kind``. Raises ConfigError."""
        who = wire.PeerIdentity(kind, self.job)
        return client_of(loop, parsed(self.store), wire.checked_token(self.token), who, callbacks)

    def write(self, folder: Path) -> None:
        """Write ``connect.json`` in ``folder`` atomically, readable only by its owner. Raises OSError."""
        file, fresh = tempfile.mkstemp(prefix=f"{CONNECT}.", dir=folder)
        try:
            with os.fdopen(file, "wb") as out:
                out.write(msgspec.json.encode(self))
            os.replace(fresh, folder / CONNECT)
        except OSError:
            os.unlink(fresh)
            raise


def kept_token(folder: Path, job: str) -> str:
    """Return the token with which ``job`` was last started in ``folder``. Returns "" if there is none, or if
    another user could have read or written ``connect.json``."""
    try:
        file = os.open(folder / CONNECT, os.O_RDONLY | os.O_NOFOLLOW)
        with os.fdopen(file, "rb") as kept:
            about = os.fstat(file)
            if about.st_uid != os.geteuid() or about.st_mode & 0o077:
                return ""
            known = msgspec.json.decode(kept.read(), type=Connect)
    except OSError, msgspec.MsgspecError:
        return ""
    return known.token if known.job == job else ""


def connect(where: str, job: str, variables: Mapping[str, str] = os.environ) -> Connect:
    """Return how to reach a job's store. ``where`` is the run's folder, or the store's address, for which the
    token comes from FTHSDP_TOKEN. Raises ConfigError."""
    folder = Path(where)
    if folder.is_dir():
        path = folder / CONNECT
        try:
            return msgspec.json.decode(checked_json(read_bounded(path), FORMAT, path), type=Connect)
        except (OSError, msgspec.MsgspecError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ConfigError(f"{path}: {reason}; name the --folder of fthsdp launch") from None
    try:
        store = str(parsed(where))
    except ConfigError as error:
        detail = f": {error}" if ":" in where else ""  # without a colon, no address was meant
        raise ConfigError(f"{where!r} is neither a run folder nor a store's HOST:PORT{detail}") from None
    if not variables.get("FTHSDP_TOKEN"):
        raise ConfigError("FTHSDP_TOKEN is not set: a store answers only who knows the job's token")
    return Connect(store, job, variables["FTHSDP_TOKEN"])


def look(at: Connect, seconds: float = 5.0) -> dict[str, Any]:
    """Ask a job's store, and return its current ``status``. Raises Unreachable, ConfigError."""
    return {"job": at.job, **status(*read_store(at, seconds))}


def read_store(at: Connect, seconds: float = 5.0) -> tuple[View, tuple[Report, ...]]:
    """Return the store's content and the reports that it keeps. Raises Unreachable, ConfigError."""
    store, token = parsed(at.store), wire.checked_token(at.token)
    who = wire.PeerIdentity("observer", at.job)
    try:
        if store.kind == "embedded":
            return _looked(store.endpoints[0], token, who, seconds)
        if store.kind == "etcd":
            return etcd_backend(store, token, who, watches=False).look()
        return read_content(store, token, at.job, seconds, with_reports=True)
    except StoreUnavailable as away:
        refuses = "etcdserver:" in str(away)
        problem = f"refuses: {away}" if refuses else f"does not answer: {away}; has the job ended?"
        raise Unreachable(f"the store at {at.store} (job {at.job!r}) {problem}") from None


def _looked(
    endpoint: wire.Endpoint, token: bytes, who: wire.PeerIdentity, seconds: float
) -> tuple[View, tuple[Report, ...]]:
    """Return the content and the status reports of an embedded store. Raises StoreUnavailable."""
    loop = wire.Loop()
    found: list[StatusReply | str] = []

    def end(outcome: StatusReply | str) -> None:
        found.append(outcome)
        loop.stop()

    loop.after(seconds, lambda: end(f"no answer within {seconds:g} s"))
    wire.Dial(loop, endpoint, token, who, decode_looked, asking(StatusRequest(), end, end), end)
    loop.run()
    if isinstance(found[0], str):
        raise StoreUnavailable(found[0])
    return found[0].view, found[0].reports


def asking(
    request: msgspec.Struct, answered: Callable[[Any], object], lost: Callable[[str], object]
) -> Callable[[wire.Connection, wire.PeerIdentity], wire.Handlers]:
    """Return a callback for ``Dial`` that sends ``request``, and hangs up at the first reply."""

    def met(connection: wire.Connection, who: wire.PeerIdentity) -> wire.Handlers:
        def replied(reply: Any, payload: object) -> None:
            connection.close()
            answered(reply)

        connection.send(wire.Frame(request))
        return wire.Handlers(replied, lost)

    return met
