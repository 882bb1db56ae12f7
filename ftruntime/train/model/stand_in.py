"""Lets a plug-in replace a model that is too large for this machine by a small stand-in.

With FTHSDP_EMULATE=1 the plug-in is loaded from the entry point group ``fthsdp.stand_in``. It must be active
before the script builds its model, so this module loads it on import (docs/emulate.md).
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
    """The interface of a plug-in that replaces models. ``begin`` is called once, before any model is
    built."""

    def begin(self) -> None: ...

    def train(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
        """Return the module that ``optimizer`` trains in place of ``model``. It may implement ``Grouped``."""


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
    """Return whether this process trains a stand-in instead of computing the real model."""
    return _stand_in is not None


def trained(model: nn.Module, optimizer: Any) -> nn.Module:
    """Return the module to train: the stand-in under emulation, and otherwise ``model`` itself."""
    return model if _stand_in is None else _stand_in.train(model, optimizer)
