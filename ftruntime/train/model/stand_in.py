"""A seam for models that are too large to compute where they run: something else stands in for them.

With FTHSDP_EMULATE=1 whoever offers an entry point of the group ``fthsdp.stand_in`` is asked. It must know
before the script makes its model, so this module asks as soon as it is imported (docs/emulate.md).
"""

from __future__ import annotations

import os
import sys
from importlib.metadata import entry_points
from typing import Any, Protocol

import torch
from torch import nn

GROUP = "fthsdp.stand_in"


class StandIn(Protocol):
    """``begin`` is called once, before any model is made."""

    def begin(self) -> None: ...

    def train(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
        """What is to be trained in place of ``model``, by ``optimizer``. It may be ``groups.Grouped``."""


def _asked() -> StandIn | None:
    if os.environ.get("FTHSDP_EMULATE", "0") in ("", "0"):
        return None
    offers = entry_points(group=GROUP)
    if not offers:
        print("FTHSDP_EMULATE is set, and nothing here emulates: install fthsdp again", file=sys.stderr)
        raise SystemExit(2)
    found: StandIn = next(iter(offers)).load()()
    found.begin()
    return found


_stand_in = _asked()


def emulated() -> bool:
    """Nothing is computed in this process."""
    return _stand_in is not None


def trained(model: nn.Module, optimizer: Any) -> nn.Module:
    """``model`` itself, or what stands in for it."""
    return model if _stand_in is None else _stand_in.train(model, optimizer)
