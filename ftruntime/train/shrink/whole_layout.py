"""What a whole replica stores for the shrunk lives of its job: one file, with 17 bytes for each position."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import msgspec

from ftruntime.checkpoints.catalogue import durable
from ftruntime.formats import HEADER_BYTES, header, refusal_of_blocks
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.membership.failure_report import LayoutError

from .boxes import Sharding

FORMAT: Final = 1
FILE: Final = "whole-layout.bin"
DIGEST_BYTES: Final = 16


class PositionKind(msgspec.Struct, frozen=True):
    """What positions with equal buckets share. ``buckets``: number and first element of each parameter."""

    settings: dict[str, Any]
    buckets: list[list[tuple[int, int]]]

    @property
    def config(self) -> JobConfig:
        config: JobConfig = _with_integers(msgspec.convert(self.settings, JobConfig), self.settings)
        return config


def _with_integers(converted: Any, given: Any) -> Any:
    """A timeout of 20 and one of 20.0 give different digests, so the conversion must not change it (!)."""
    if isinstance(converted, msgspec.Struct) and isinstance(given, dict):
        fields = {name: _with_integers(getattr(converted, name), value) for name, value in given.items()}
        return msgspec.structs.replace(converted, **fields)
    return given if isinstance(converted, float) else converted


class Probe(msgspec.Struct, frozen=True):
    """Some elements of each parameter's gradient, for ``ranges`` on the initial state."""

    ranges: tuple[SampleRange, ...]
    gradients: list[list[float]]


class WholeLayout(msgspec.Struct, frozen=True):
    """Parameters are numbered in the order of ``named_parameters``.

    kind_of:    for each position, an index into ``kinds``
    digests:    of the initial state of each position, joined
    constants:  what the script must not derive from the number of ranks, by description
    probe:      if shrinking changes the degree of tensor parallelism
    """

    shardings: list[Sharding]
    kinds: list[PositionKind]
    kind_of: list[int]
    digests: bytes
    batch: int
    batch_ranks: int
    parameters: dict[str, str]
    constants: dict[str, str]
    probe: Probe | None

    @property
    def ranks(self) -> int:
        return len(self.kind_of)

    def at(self, position: int) -> PositionKind:
        return self.kinds[self.kind_of[position]]

    def digest(self, position: int) -> bytes:
        return self.digests[position * DIGEST_BYTES : (position + 1) * DIGEST_BYTES]


def write_layout(folder: Path, layout: WholeLayout) -> None:
    """Raises OSError."""
    durable(folder / FILE, header(FORMAT), msgspec.msgpack.encode(layout))


def read_layout(folder: Path) -> WholeLayout:
    """Raises ConfigError."""
    path = folder / FILE
    try:
        content = path.read_bytes()
        if why := refusal_of_blocks(content[:HEADER_BYTES], FORMAT):
            raise LayoutError(f"{path}: {why}")
        return msgspec.msgpack.decode(content[HEADER_BYTES:], type=WholeLayout)
    except (OSError, msgspec.MsgspecError) as error:
        raise LayoutError(f"{path} cannot be read ({error}): start a whole replica to write it") from None
