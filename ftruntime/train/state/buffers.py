"""Keeps the buffers of a model equal in all replicas.

A forward pass may change a buffer, as BatchNorm does. The change is summed like a gradient and applied in the
update. Until then the state has its own copy of the old value, which donors and checkpoints read.

    rule      a change in a step's body is                   default for
    --------  ---------------------------------------------  ----------------------------------------
    mean      averaged over all ranks that hold the buffer   real numbers, up to ``SMALL`` elements
    sum       added up over them
    constant  refused                                        all others
    local     ignored: the buffer is no part of the state

A buffer that is not persistent is taken for a cache and becomes local, if it is new, or grows and keeps its
old values as a rotary table does. One that goes on changing in every step is no cache.
"""

import zlib
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import WRAPPERS, local
from ftruntime.train.model.replica_collectives import distinct

from .objects import same
from .state_tensor import NOT_PERSISTENT, PER_RANK, Part, placed_like

SMALL: Final = 1 << 16
CACHE_CHANGES: Final = 8  # steps in a row
RULES: Final = ("mean", "sum", "constant", "local")


class _Buffer:
    """Tracks one buffer. The tensor is looked up at each use, since a module may assign a new one.

    value:  this rank's shard as of the last update
    key:    a name that is equal at the ranks that hold the same values
    """

    def __init__(self, name: str, module: nn.Module, attribute: str, rule: str) -> None:
        self.name = name
        self._buffers = module._buffers
        self._attribute = attribute
        self.persistent = attribute not in module._non_persistent_buffers_set
        shard = local(self.tensor)
        summable = not shard.is_complex() and shard.dtype != torch.bool and 0 not in shard.stride()
        if rule in ("mean", "sum") and not summable:
            raise ConfigError(f'buffer {name} ({shard.dtype}) has no {rule}: make it "constant" or "local"')
        self.rule = rule or ("mean" if summable and self.tensor.numel() <= SMALL else "constant")
        self.value = shard.contiguous()
        self.key = name
        self.is_cache = False
        # of a constant
        self.version = -1
        self.checksum = 0

    @property
    def tensor(self) -> Tensor:
        found = self._buffers.get(self._attribute)
        if found is None:
            raise _not_fixed(self.name)
        return found

    def shard(self) -> Tensor:
        found = local(self.tensor)
        if found.shape != self.value.shape:
            if self.persistent or not _extends(found, self.value):
                raise _not_fixed(self.name)
            # The state has a fixed size, so it goes on with the old values, apart from the module.
            self.is_cache = True
            found = self.value.clone()
            self._buffers = {self._attribute: found}
        return found

    def moved(self) -> bool:
        """Return whether the module's buffer is a separate tensor from the saved ``value`` and differs from
        it."""
        shard = self.shard()
        return shard.data_ptr() != self.value.data_ptr() and not same(shard, self.value)

    def part(self) -> Part:
        path = ("model" if self.persistent else NOT_PERSISTENT, self.name)
        own = self.key != self.name and not isinstance(self.tensor, DTensor)
        tensor = placed_like(self.value, self.tensor)
        return Part(f"buffer {self.name}", (PER_RANK, *path) if own else path, tensor)


class _Block:
    """Packs buffers of one type, device and rule into one tensor, so that a few kernels handle them all."""

    def __init__(self, buffers: Sequence[_Buffer], starts: Mapping[str, int], device: torch.device) -> None:
        self.buffers = buffers
        self.values = self.live()
        sizes = [buffer.value.numel() for buffer in buffers]
        for buffer, piece in zip(buffers, self.values.split_with_sizes(sizes), strict=True):
            buffer.value = piece.view(buffer.value.shape)
        spans = [starts[b.key] + torch.arange(b.value.numel()) for b in buffers]
        self.index = torch.cat(spans).to(device)  # of each element among the changes

    def live(self) -> Tensor:
        return torch.cat([buffer.shard().reshape(-1) for buffer in self.buffers])

    def change(self) -> Tensor:
        wide = torch.promote_types(self.values.dtype, torch.float32)
        wide = wide if self.values.is_floating_point() else torch.int64
        now = self.live().to(wide)
        then = self.values.to(wide)
        return torch.where(now == then, 0, now - then)  # a mask may hold infinities

    def add(self, change: Tensor) -> None:
        change = change if self.values.is_floating_point() else change.round().long()
        self.values.add_(change.to(self.values.device))

    def restore(self) -> None:
        torch._foreach_copy_([b.shard() for b in self.buffers], [b.value for b in self.buffers])


class Buffers:
    """Synchronises the buffers of ``model`` across replicas. Raises ConfigError.

    ``rules`` maps name patterns to "mean", "sum", "constant" or "local". A step's buffer changes are packed
    into ``elements`` float32 numbers, equally many at all ranks, which must construct this together.
    ``sharded`` says that ranks hold different parts of a model without DTensors.
    """

    def __init__(
        self, model: nn.Module, rules: Mapping[str, str], device: torch.device, sharded: bool = False
    ) -> None:
        self._rules = rules
        self._caches: dict[str, tuple[Tensor, int, int]] = {}  # the tensor, its version, changes in a row
        self._modules = [(WRAPPERS.sub("", f"{name}.").lstrip("."), m) for name, m in model.named_modules()]
        for pattern, rule in rules.items():
            if rule not in RULES:
                raise ConfigError(f"buffers[{pattern!r}] is {rule!r}: it must be one of {', '.join(RULES)}")
        self._all = [_Buffer(*found) for found in self._find()]
        self._constant = [buffer for buffer in self._all if buffer.rule == "constant"]
        # A large constant that no state_dict has, as a rotary cache, follows from the model's configuration.
        self._stored = [b for b in self._all if b.persistent or b.rule != "constant"]
        sharded = sharded or any(isinstance(p, DTensor) for p in model.parameters())
        starts, holders = _agree(self._stored, sharded)
        self.elements = len(holders)
        self._holders = holders.to(device)
        self._weights: dict[str, float] = {}
        kinds: dict[object, list[_Buffer]] = {}
        for buffer in self._all:
            if buffer.rule != "constant":
                kinds.setdefault((buffer.value.dtype, buffer.value.device, buffer.rule), []).append(buffer)
        self._blocks = [_Block(buffers, starts, device) for buffers in kinds.values()]
        self._infinite = [b for kind in kinds.values() for b in kind if (~b.value.isfinite()).any()]
        self.commit()

    def _find(self) -> Iterator[tuple[str, nn.Module, str, str]]:
        for prefix, module in self._modules:
            for attribute, tensor in module._buffers.items():
                name = prefix + attribute
                rules = (rule for key, rule in self._rules.items() if key == name or fnmatchcase(name, key))
                rule = next(rules, "")
                if tensor is not None and not tensor.is_meta and rule != "local":
                    yield name, module, attribute, rule

    def stand_for(self, ranks: int, weights: dict[str, float]) -> None:
        """Make a replica that has lost GPUs average buffer changes as if it still had ``ranks`` ranks.
        ``weights`` maps "mean" and "sum" to the factor by which this rank's changes are multiplied."""
        self._holders.fill_(ranks)
        self._weights = weights

    def parts(self) -> list[Part]:
        return [buffer.part() for buffer in self._stored]

    def live(self) -> list[Tensor]:
        """Return the model's present tensors for the buffers of the state, if they count their writes."""
        return [buffer.tensor for buffer in self._stored if not buffer.tensor.is_inference()]

    def computed(self) -> dict[str, Tensor]:
        """Return this rank's shards of the non-persistent buffers, which the script computes, by name."""
        return {buffer.name: buffer.shard() for buffer in self._all if not buffer.persistent}

    def digests(self) -> dict[str, str]:
        """Return a checksum of each non-persistent buffer, by name."""
        return {name: f"{_checksum(shard):08x}" for name, shard in self.computed().items()}

    def check(self) -> None:
        """Raise ConfigError if a step's body has changed a buffer in a way that replicas cannot share."""
        self._check_caches()
        for buffer in self._infinite:
            if buffer.moved():
                raise ConfigError(
                    f"buffer {buffer.name} began with values that are not finite, so its changes have no "
                    f"{buffer.rule}: give it finite ones, for example by a forward pass, before the Trainer"
                )
        for buffer in self._constant:
            written = buffer.tensor._version != buffer.version  # perhaps with the same values
            if buffer.moved() or (written and _checksum(buffer.value) != buffer.checksum):
                raise ConfigError(
                    f"buffer {buffer.name} was taken for a constant, and the step changed it: give the "
                    f'Trainer buffers={{"{buffer.name}": "mean"}} or "sum", or "local" if it is a cache'
                )

    def _check_caches(self) -> None:
        known = {buffer.name: buffer for buffer in self._all}
        for name, module, attribute, rule in self._find():
            if name in known:
                known[name].shard()  # it notices growth
                if not known[name].is_cache:
                    continue
            elif attribute not in module._non_persistent_buffers_set:
                raise _not_fixed(name)
            tensor = module.get_buffer(attribute)
            version = 0 if tensor.is_inference() else tensor._version
            last, last_version, changes = self._caches.get(name, (None, 0, 0))
            changes = 0 if last is tensor and last_version == version else changes + 1
            if rule or changes >= CACHE_CHANGES:
                raise _not_fixed(name)
            if not self._caches and not (dist.is_initialized() and dist.get_rank()):
                say(f"buffer {name} has grown, and is taken for a cache that a restart may reset")
            self._caches[name] = tensor, version, changes

    def changed_constant(self) -> str:
        """Return the name of a stored constant that has other values than at the last update, or "". The
        state has no copy of those, and a collective writes to one without changing its version."""
        constants = (buffer for buffer in self._stored if buffer.rule == "constant")
        return next((f"buffer {b.name}" for b in constants if _checksum(b.value) != b.checksum), "")

    def snapshot(self) -> list[Tensor]:
        """Return a copy of the model's changeable buffers, which ``revert`` can put back."""
        return [block.live() for block in self._blocks]

    def revert(self, snapshot: Sequence[Tensor]) -> None:
        for block, flat in zip(self._blocks, snapshot, strict=True):
            shards = [buffer.shard() for buffer in block.buffers]
            for shard, piece in zip(shards, flat.split_with_sizes([s.numel() for s in shards]), strict=True):
                shard.data.copy_(piece.view(shard.shape))  # a pending backward pass may check its version

    def take_changes(self, changes: Tensor) -> None:
        """Write this step's buffer deltas into the zeroed vector ``changes``, and undo them in the model."""
        for block in self._blocks:
            changes[block.index] = block.change().to(changes) * self._weights.get(block.buffers[0].rule, 1.0)
            block.restore()

    def drop_changes(self) -> None:
        """Undo this step's changes in the model."""
        for block in self._blocks:
            block.restore()

    def apply(self, changes: Tensor, shares: float) -> None:
        """Add the all-reduced deltas ``changes`` to the buffers. The delta of an averaged buffer is first
        divided by the number of ranks that hold it, and by ``shares``, the number of replica-sized batches in
        the step."""
        for block in self._blocks:
            change = changes[block.index]
            mean = block.buffers[0].rule == "mean"
            block.add(change / (self._holders[block.index] * shares) if mean else change)
            block.restore()

    def commit(self) -> None:
        """Copy the model's current buffers into the training state, as update hooks may have changed them."""
        for block in self._blocks:
            block.values.copy_(block.live())
        for buffer in self._constant:
            if buffer.moved():
                buffer.value.copy_(buffer.shard())
                buffer.version = -1
            if buffer.version != buffer.tensor._version:
                buffer.version = buffer.tensor._version
                buffer.checksum = _checksum(buffer.value)

    def restore(self) -> None:
        """Copy the state's values into the model's buffers."""
        self.drop_changes()
        for buffer in self._constant:
            if buffer.moved():
                buffer.shard().copy_(buffer.value)
            buffer.version = -1


def _extends(new: Tensor, old: Tensor) -> bool:
    """Return whether ``new`` begins with the values of ``old``, as far as bfloat16 would keep them."""
    if not old.numel():
        return True
    if new.dim() != old.dim() or any(now < then for now, then in zip(new.shape, old.shape, strict=True)):
        return False
    return torch.allclose(new[tuple(map(slice, old.shape))].to(old), old, rtol=0.01, atol=0.01)


def _checksum(tensor: Tensor) -> int:
    return zlib.crc32(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)


def _not_fixed(name: str) -> ConfigError:
    return ConfigError(
        f"buffer {name} was added, removed or resized during training: register it with its final shape, or "
        f'give the Trainer buffers={{"{name}": "local"}} if it is a cache'
    )


def _agree(buffers: Sequence[_Buffer], sharded: bool) -> tuple[dict[str, int], Tensor]:
    """Lay out the flat vector in which all ranks of the replica, of any pipeline stage, sum buffer changes.

    Returns each buffer's offset by its key, and for each element the number of ranks that hold it.
    """
    if dist.is_initialized() and dist.get_world_size() > 1:
        _set_keys(buffers, sharded)
    every = distinct({b.key: b.value.numel() for b in buffers if b.rule != "constant"})
    starts = {}
    holders = [torch.zeros(0)]
    at = 0
    for key, size in {key: size for held in every for key, size in held.value.items()}.items():
        starts[key] = at
        at = at + size
        holders.append(torch.full((size,), float(sum(held.ranks for held in every if key in held.value))))
    return starts, torch.cat(holders)


def _set_keys(buffers: Sequence[_Buffer], sharded: bool) -> None:
    """Set each buffer's ``key``, so that ranks which hold different values of it get different keys.

    An unsharded model takes rank 0's values, as under DDP. Each rank of a sharded model keeps its own, as
    under FSDP.
    """
    every = distinct({b.name: _checksum(b.value) for b in buffers})
    for buffer in buffers:
        tensor = buffer.tensor
        found = [held.value[buffer.name] for held in every if buffer.name in held.value]
        if isinstance(tensor, DTensor):
            place = zip(tensor.device_mesh.get_coordinate() or (), tensor.placements, strict=True)
            buffer.key += str([index for index, placement in place if not placement.is_replicate()])
        elif len(set(found)) > 1 and (sharded or len(found) < len(every)):
            buffer.key += f"@{dist.get_rank()}"
        elif len(set(found)) > 1:
            dist.broadcast(buffer.value, 0)
            buffer.shard().copy_(buffer.value)
