"""Reshards parameters and gradients in a replica that has lost GPUs: the optimizer keeps the full-size
layout, while the model runs on the smaller mesh. These are the only collectives that this adds to a step."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.train.model.boxes import Sharding
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.layout import ReplicaLayout

from .masters import Masters, is_sharded, state_like
from .padding import Padding
from .reshard import Reshard, Side

NOISE_GAIN: Final = 300.0  # large enough to show a leak, and small enough for the exponents of attention


class ModelLink:
    """Reshards tensors between the optimizer's full-size layout (``masters``) and the model's smaller one
    (``shardings``). ``owned`` lists the positions that each process runs, its original position first."""

    def __init__(
        self,
        masters: Masters,
        shardings: Sequence[Sharding],
        layout: ReplicaLayout,
        owned: Sequence[Sequence[int]],
        paddings: Mapping[Tensor, Padding],
    ) -> None:
        self.masters = masters
        self.shardings = shardings
        self.paddings = paddings
        self.is_padded = [s.shape for s in shardings] != [s.shape for s in masters.whole.shardings]
        self._position = layout.position
        self._params = masters.originals
        owners = {position: process for process, positions in enumerate(owned) for position in positions}
        whole = Side(masters.whole.shardings, owned[layout.position], owners)
        shrunk = Side(shardings, [layout.position], range(layout.ranks))
        device = local(self._params[0]).device
        self._to_model = Reshard(whole, shrunk, layout.ranks, device)
        self._to_masters = Reshard(shrunk, whole, layout.ranks, device)
        self._stale: dict[int, torch.dtype] = {}

    def padding_in(self, number: int, shard: Tensor) -> list[Tensor]:
        """Return the padded regions of ``shard``, this rank's part of a parameter or of its gradient."""
        box = self.shardings[number].box(self._position)
        true = Sharding(self.masters.whole.shardings[number].shape).box(0)
        return [shard[region.within(box)] for region in box.without(true) if region.numel]

    def fill_padding(self, with_noise: bool) -> None:
        """Zero the model's padding. ``with_noise``, the padded outputs of each layer become large instead.

        The next layer multiplies those by zero. So the noise changes gradients only if they also enter a norm
        or a softmax, where zeros would cause an error that is too small to be told from rounding.
        """
        generator = torch.Generator(local(self._params[0]).device).manual_seed(0)
        for number, param in enumerate(self._params):
            for region in self.padding_in(number, local(param).detach()):
                region.zero_()
                if with_noise and self.paddings[param].dim == 0:
                    region.normal_(0, NOISE_GAIN / region[0].numel() ** 0.5, generator=generator)

    def masters_changed(self, frozen_too: bool) -> None:
        self._stale |= {n: p.dtype for n, p in enumerate(self._params) if frozen_too or p.requires_grad}

    def refresh_model(self) -> None:
        """Reshard the parameters that have changed from the optimizer's copies into the model."""
        stale = self._stale
        self._stale = {}
        shards = self.masters.shards
        self._to_model(stale, lambda n, at: shards[at][n].detach(), lambda n, _: local(self._params[n]))

    def move_gradients(self, of_model: Mapping[Tensor, Tensor], of_masters: Mapping[Tensor, Tensor]) -> None:
        self._to_masters(
            {n: torch.float32 for n, param in enumerate(self._params) if param.requires_grad},
            lambda n, _: of_model[self._params[n]],
            lambda n, at: of_masters[self.masters.shards[at][n]],
        )

    def give_back(self, optimizer: torch.optim.Optimizer) -> None:
        """Put the model's parameters back into ``optimizer`` after the last step, and reshard its state to
        fit them."""
        original = {shard: self._params[slot.number] for shard, slot in self.masters.slots.items()}
        for group in optimizer.param_groups:
            group["params"] = list(dict.fromkeys(original.get(param, param) for param in group["params"]))
        for number, param in enumerate(self._params):
            states = {
                at: optimizer.state.pop(shards[number], {}) for at, shards in self.masters.shards.items()
            }
            for key in states[self.masters.positions[0]]:
                optimizer.state[param][key] = self._for_model(number, {at: states[at][key] for at in states})

    def _for_model(self, number: int, by_position: dict[int, Any]) -> Any:
        value = state_like(by_position[self.masters.positions[0]], self._params[number])
        if not is_sharded(value):
            return value
        self._to_model({number: value.dtype}, lambda _, at: by_position[at], lambda *_: local(value))
        padding = self.paddings.get(self._params[number])
        return padding.resized(value, padding.size) if padding else value
