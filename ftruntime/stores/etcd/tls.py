"""TLS for etcd, configured by the variables that etcdctl reads."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import grpc

from ftruntime.protocol.errors import ConfigError

AUTHORITY: Final = "ETCDCTL_CACERT"  # the CA of the servers' certificates
OWN: Final = ("ETCDCTL_KEY", "ETCDCTL_CERT")  # for servers that require client certificates


def credentials(variables: Mapping[str, str] = os.environ) -> grpc.ChannelCredentials | None:
    """Return the TLS credentials for etcd that the variables name, or None if none is set. Raises ConfigError
    for a file that cannot be read, or if only one of the client's key and certificate is given."""
    authority, key, own = (_read(variables, name) for name in (AUTHORITY, *OWN))
    if (key is None) != (own is None):
        raise ConfigError(f"of {OWN[0]} and {OWN[1]} only one is set: a certificate needs its key")
    if authority is None and key is None:
        return None
    return grpc.ssl_channel_credentials(authority, key, own)


def _read(variables: Mapping[str, str], name: str) -> bytes | None:
    path = variables.get(name, "")
    try:
        return Path(path).read_bytes() if path else None
    except OSError as error:
        raise ConfigError(f"{name} is {path!r}: {error.strerror}") from None
