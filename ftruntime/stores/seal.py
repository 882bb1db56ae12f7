"""Authenticates values in shared stores with a MAC (the *seal*) keyed by the job's token.

The seal covers the key and the value. It does not encrypt, and cannot prevent deletion.
"""

import hashlib
import hmac
from typing import Final

from ftruntime.wire.handshake import Refused

from .seam import StoreUnavailable

SIZE: Final = 16


class Unsealed(StoreUnavailable):
    """A value that was not written with this job's token. The message names the key and the remedy."""

    @property
    def reason(self) -> str:
        return Refused(self)


class Seal:
    """Signs and verifies stored values with a MAC that is keyed by the job's ``token``."""

    def __init__(self, token: bytes) -> None:
        self._token = token

    def close(self, key: str, body: bytes) -> bytes:
        return self._mark(key, body) + body

    def open(self, key: str, value: bytes) -> bytes:
        """Verify the MAC at the start of ``value``, and return the rest. Raises Unsealed if it is wrong."""
        mark, body = value[:SIZE], value[SIZE:]
        if not hmac.compare_digest(mark, self._mark(key, body)):
            raise Unsealed(
                f"{key} was not written with this job's FTHSDP_TOKEN: give every process the same, or name "
                "the job differently"
            )
        return body

    def _mark(self, key: str, body: bytes) -> bytes:
        name = key.encode()
        content = len(name).to_bytes(4, "little") + name + body
        return hashlib.blake2b(content, digest_size=SIZE, key=self._token[:64]).digest()
