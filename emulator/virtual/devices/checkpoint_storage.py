"""The storage of checkpoints: a shard for each position, with the checksum that it was written with."""

from typing import Any

from ftruntime.protocol.head import Written
from ftruntime.protocol.ids import Position

from .fingerprint import FingerprintDevice

Shard = tuple[Any, int]  # (state, or None when it cannot be read whole; its checksum)


class Storage(dict[str, dict[Position, Shard]]):
    """Maps each checkpoint's name to its shards, with the oldest checkpoint first. ``seals`` has the whole
    ones, at the worker that runs the leaders."""

    def __init__(self) -> None:
        super().__init__()
        self.seals: dict[str, Written] = {}
        self._to_damage: list[tuple[Position, str]] = []
        self._missing: set[tuple[str, Position]] = set()

    def save(self, name: str, position: Position, device: FingerprintDevice) -> None:
        """Store the shard of ``position``, and apply any pending damage to it."""
        self.setdefault(name, {})[position] = (device.snapshot(), device.digest())
        for place, damage in [each for each in self._to_damage if each[0] == position]:
            self._to_damage.remove((place, damage))
            self._spoil(name, position, damage, device)

    def damage(self, position: Position, damage: str, device: FingerprintDevice | None) -> None:
        """Damage the shard of ``position`` in the newest checkpoint; if there is none, in the next one.

        If ``damage`` is "torn", ``device`` is used to flip a bit of the shard. Any device will do. If
        ``device`` is None, the shard is truncated instead.
        """
        names = [name for name, shards in self.items() if position in shards]
        if names:
            self._spoil(names[-1], position, damage, device)
        else:
            self._to_damage.append((position, damage))

    def _spoil(self, name: str, position: Position, damage: str, device: FingerprintDevice | None) -> None:
        state, checksum = self[name][position]
        left = None
        if damage == "torn" and state is not None and device is not None:
            left = device.flipped(state, "parameter")
        self[name][position] = (left, checksum)
        if damage == "missing":
            self._missing.add((name, position))

    def read(self, name: str, position: Position, device: FingerprintDevice) -> tuple[Any, str]:
        """Read a shard. Return (state, "") if it is intact, and otherwise (None, the problem)."""
        shard = self.get(name, {}).get(position)
        if shard is None or (name, position) in self._missing:
            return None, "has no such shard"
        state, checksum = shard
        if state is None:
            return None, "has a shard that is too short"
        if device.digest_of(state) != checksum:
            return None, "has a shard that does not fit its checksum"
        return state, ""

    def delete(self, name: str) -> None:
        """Delete the checkpoint and the record of its missing shards."""
        del self[name]
        self.seals.pop(name, None)
        self._missing = {(other, position) for other, position in self._missing if other != name}
