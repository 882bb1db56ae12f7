"""Parses FTHSDP_STORE, and connects to the consensus store that it names, built in or plugged in."""

import contextlib
import importlib.util
import re
from typing import Final

import msgspec

from ftruntime.observe import Report
from ftruntime.protocol import store
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Address
from ftruntime.protocol.sizes import is_whole_number
from ftruntime.system import plugins
from ftruntime.wire import Endpoint, Loop, PeerIdentity
from ftruntime.wire.handshake import is_refusal

from .client import EmbeddedClient
from .seam import Client, StoreCallbacks, StoreFactory, StoreOptions, StoreUnavailable
from .threaded import Backend, ThreadedClient

FORMS: Final = "HOST:PORT (embedded store), etcd://HOST:PORT,HOST:PORT or KIND://ADDRESS (a plug-in)"
BUILT_IN: Final = ("embedded", "etcd")
ASK_AGAIN_S: Final = 0.2
_CLIENT: Final = (*Client.__annotations__, *(name for name in vars(Client) if not name.startswith("_")))
_HOST_PORT: Final = r"(?:[\w.-]+|\[[^]]+\]):\d+"
_ENDPOINTS: Final = re.compile(rf"{_HOST_PORT}(?:,{_HOST_PORT})*(?=[/?]|$)")


class Where(msgspec.Struct, frozen=True, omit_defaults=True):
    """The location of a store.

    endpoints:  the store's servers; a plug-in may have none. Host names are resolved for each connection,
                because a store may move and its certificates name the host
    kind:       one of ``BUILT_IN``, an entry point of ``fthsdp.store``, or ``module:name``
    path:       what follows the endpoints in a plug-in's address. For the embedded store it may be
                /JOB_ID, and a store that was not started for that id then counts as down
    """

    endpoints: tuple[Endpoint, ...]
    kind: str = "embedded"
    path: str = ""

    def __str__(self) -> str:
        address = ",".join(map(str, self.endpoints)) + self.path
        return address if self.kind == "embedded" else f"{self.kind}://{address}"


def split_kind(text: str) -> tuple[str, str]:
    """Return the kind of store that ``text`` names, which need not be installed, and its address."""
    kind, separator, address = text.partition("://")
    return (kind, address) if separator else ("embedded", text)


def where(text: str) -> Where:
    """Parse a store address. Raises a one-line ConfigError."""
    kind, address = split_kind(text)
    if kind not in BUILT_IN:
        return _where_plugin(text, kind, address)
    if kind == "embedded" and (named := re.fullmatch(rf"({_HOST_PORT})(/[0-9a-f]{{16}})", address)):
        return Where((_endpoint(text, named[1]),), path=named[2])
    places = address.split(",")
    if len(places) > 1 and kind != "etcd":
        raise ConfigError(f"store {text!r}: only an etcd has several endpoints; give it as {FORMS}")
    if kind == "etcd" and importlib.util.find_spec("aetcd") is None:
        raise ConfigError(f"store {text!r}: aetcd is missing; install fthsdp[etcd]")
    endpoints = tuple(_endpoint(text, place) for place in places)
    if kind == "etcd":
        from .etcd.tls import credentials

        credentials()  # reports an unreadable file now
    return Where(endpoints, kind)


def _where_plugin(text: str, kind: str, address: str) -> Where:
    if not plugins.exists(plugins.STORES, kind):
        kinds = plugins.choices(plugins.STORES, BUILT_IN)
        raise ConfigError(f"store {text!r}: there is no {kind!r}; give it as KIND://ADDRESS, KIND {kinds}")
    _factory(kind)  # reports a broken package before any process starts
    found = _ENDPOINTS.match(address)
    if found is None:
        return Where((), kind, address)
    return Where(tuple(_endpoint(text, place) for place in found[0].split(",")), kind, address[found.end() :])


def _factory(kind: str) -> StoreFactory:
    return plugins.load(plugins.STORES, kind, ("loop", "options", "callbacks"))


def _endpoint(text: str, place: str) -> Endpoint:
    host, _, port = place.rpartition(":")
    if not host or not is_whole_number(port) or not 0 < int(port) < 65536:
        raise ConfigError(f"store {text!r}: {place!r} is no HOST:PORT; give it as {FORMS}")
    return Endpoint(host.strip("[]"), int(port))


def connect(
    loop: Loop,
    at: Where,
    token: bytes,
    who: PeerIdentity,
    ears: StoreCallbacks,
    source: str = "",
    of: Address | None = None,
) -> Client:
    """Return a client of the store, which connects in the background and reports to the callbacks ``ears``.

    source:  the address to dial from, if the kind of store allows a choice
    of:      the only rank whose endpoint is of interest; a store may report the others too
    """
    if at.kind == "embedded":
        return EmbeddedClient(loop, at.endpoints[0], token, who, ears, source, of, at.path[1:])
    if at.kind == "etcd":
        return ThreadedClient(loop, ears, etcd_backend(at, token, who, ears.change is not None, of))
    client = _factory(at.kind)(loop, StoreOptions(at.endpoints, at.path, who.job, token), ears)
    if missing := [name for name in _CLIENT if not hasattr(client, name)]:
        raise ConfigError(
            f"store {at.kind} gives a {type(client).__name__} without {', '.join(missing)}: its factory must "
            "return a Client, such as ThreadedClient(loop, callbacks, backend)"
        )
    return client


def etcd_backend(
    at: Where, token: bytes, who: PeerIdentity, watches: bool, of: Address | None = None
) -> Backend:
    """Return the back end of an etcd. Without ``watches`` it follows only ranks' endpoints."""
    from .etcd import EtcdBackend

    return EtcdBackend(at.endpoints, token, who.job, watches, max(0, who.replica), of)


def read_content(
    at: Where, token: bytes, job: str, seconds: float, with_reports: bool = False
) -> tuple[store.View, tuple[Report, ...]]:
    """Return a store's content, which is awaited for ``seconds`` unless the store refuses this client. Only
    a ``ThreadedClient`` can add the status reports. Raises StoreUnavailable."""
    loop = Loop()
    answers: list[store.Answer] = []

    def answered(call: int, answer: store.Answer) -> None:
        answers.append(answer)
        loop.stop()

    def ask(call: int) -> None:
        if is_refusal(client.reason):
            loop.stop()
        client.ask(call, store.Read(linearizable=True))
        loop.after(ASK_AGAIN_S, lambda: ask(call + 1))

    client = connect(loop, at, token, PeerIdentity("observer", job), StoreCallbacks(answered))
    with contextlib.closing(client):
        loop.after(seconds, loop.stop)
        ask(1)
        loop.run()
        if not (answers and isinstance(view := answers[0], store.View)):
            raise StoreUnavailable(client.reason or f"no answer within {seconds:g} s")
        return client.look() if with_reports and isinstance(client, ThreadedClient) else (view, ())
