"""Stores the rules by which a replica may continue on fewer GPUs. The ``Trainer`` writes them to a file, and
the launcher reads them (docs/cluster.md)."""

from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from ..checkpoints.catalogue import durable
from ..system.formats import refusal_of_json

FORMAT: Final = 1
FILE: Final = "rules.json"


class ShrinkRules(msgspec.Struct, frozen=True):
    """Says to which sizes a replica may shrink. The rules are the same for all replicas of a job.

    groups:   the sets of positions that are dropped together: single positions, or tensor-parallel groups
    counts:   each number of groups with which the replica can train
    refusal:  why the replica cannot shrink at all; "" if it can
    padded:   further numbers of groups with which it can train, by padding its layers
    """

    groups: tuple[tuple[int, ...], ...] = ()
    counts: tuple[int, ...] = ()
    refusal: str = ""
    format: int = FORMAT
    padded: tuple[int, ...] = ()

    def left_out(self, lost: Collection[int], may_pad: bool = True) -> tuple[int, ...]:
        """Return the fewest ranks to drop, including the ``lost`` ones, so that the rest of the replica can
        still train. Raises ValueError if no such layout exists."""
        if self.refusal:
            raise ValueError(self.refusal)
        intact = [group for group in self.groups if not any(position in lost for position in group)]
        counts = self.counts + self.padded if may_pad else self.counts
        count = max((count for count in counts if count <= len(intact)), default=0)
        if not count:
            raise ValueError(f"no layout of the model fits the {sum(map(len, intact))} GPUs that are usable")
        kept = set(intact[:count])
        return tuple(sorted(position for group in self.groups if group not in kept for position in group))


def write_rules(folder: Path, rules: ShrinkRules) -> None:
    """Write ``rules`` into ``folder`` atomically, even if several replicas do so at once. Raises OSError."""
    durable(folder / FILE, msgspec.json.encode(rules))


def read_rules(folder: Path) -> ShrinkRules:
    """Return the rules in ``folder``. If they cannot be read, return rules that refuse to shrink."""
    path = folder / FILE
    try:
        content = path.read_bytes()
        if too_new := refusal_of_json(content, FORMAT):
            return ShrinkRules(refusal=f"{path}: {too_new}")
        return msgspec.json.decode(content, type=ShrinkRules)
    except FileNotFoundError:
        return ShrinkRules(refusal="no whole replica has made its Trainer yet")
    except (OSError, msgspec.DecodeError) as error:
        return ShrinkRules(refusal=f"{path} cannot be read: {error}")
