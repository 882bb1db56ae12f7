"""Writes and reads the file that describes a full-size replica's sharding, for replicas that restart with
fewer GPUs. The file grows by 17 bytes for each position."""

from pathlib import Path
from typing import Any, Final

import msgspec

from ftruntime.checkpoints.catalogue import durable
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ledger import SampleRange
from ftruntime.system.formats import HEADER_BYTES, header, refusal_of_blocks
from ftruntime.train.membership.failure_report import LayoutError
from ftruntime.train.model.boxes import Sharding

FORMAT: Final = 1
FILE: Final = "whole-layout.bin"
DIGEST_BYTES: Final = 16


class PositionKind(msgspec.Struct, frozen=True):
    """Describes all positions that have the same gradient buckets.

    settings:  the fields of their ``JobConfig``
    buckets:   for each bucket, a list of pairs (parameter number, offset in the bucket)
    """

    settings: dict[str, Any]
    buckets: list[list[tuple[int, int]]]

    @property
    def config(self) -> JobConfig:
        config: JobConfig = _with_integers(msgspec.convert(self.settings, JobConfig), self.settings)
        return config


def _with_integers(converted: Any, given: Any) -> Any:
    """Restore the integers of ``given`` that msgspec converted to floats. A timeout of 20 and one of 20.0
    give different digests, so the conversion must not change it (!)."""
    if isinstance(converted, msgspec.Struct) and isinstance(given, dict):
        fields = {name: _with_integers(getattr(converted, name), value) for name, value in given.items()}
        return msgspec.structs.replace(converted, **fields)
    return given if isinstance(converted, float) else converted


class Probe(msgspec.Struct, frozen=True):
    """Sampled elements of each parameter's gradient, computed from the initial state on the data in
    ``ranges``."""

    ranges: tuple[SampleRange, ...]
    gradients: list[list[float]]


class WholeLayout(msgspec.Struct, frozen=True):
    """Describes a full-size replica to those with fewer GPUs. Parameters are in ``named_parameters`` order.

    kind_of:    for each position, an index into ``kinds``
    digests:    the hashes of each position's initial state, concatenated
    constants:  the values that the script must not derive from the number of ranks, by description
    probe:      sampled gradients if shrinking changes the degree of tensor parallelism, otherwise None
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
    """Write ``layout`` durably into ``folder``. Raises OSError if that fails."""
    durable(folder / FILE, header(FORMAT), msgspec.msgpack.encode(layout))


def read_layout(folder: Path) -> WholeLayout:
    """Read the layout in ``folder``. Raises LayoutError if the file is missing, damaged or too new."""
    path = folder / FILE
    try:
        content = path.read_bytes()
        if why := refusal_of_blocks(content[:HEADER_BYTES], FORMAT):
            raise LayoutError(f"{path}: {why}")
        return msgspec.msgpack.decode(content[HEADER_BYTES:], type=WholeLayout)
    except (OSError, msgspec.MsgspecError) as error:
        raise LayoutError(f"{path} cannot be read ({error}): start a whole replica to write it") from None
