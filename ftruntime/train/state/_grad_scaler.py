"""Drives the script's ``GradScaler`` from the all-reduced gradients, so that all replicas have one scale.

The backward pass is scaled, and the buckets are not (``loop/loss_scale``). The scaler's own ``step`` and
``update`` would look at one rank's gradients, so it is advanced through its ``state_dict``.

    the reduced gradient   the loss     the scale   the update   the vote
    --------------------   ----------   ---------   ----------   ------------------------------------------
    finite                 any          may grow    is applied   the squared norm
    not finite             finite       is lowered  is skipped   ``OVERFLOW`` if the scale was above 1
    not finite             not finite   is lowered  is skipped   not finite, which counts for ``max_skipped``
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.amp.grad_scaler import GradScaler

from ftruntime.protocol.errors import ConfigError
from ftruntime.train._torch_patches import scaler_calls_refused

from .optimizers import Optimizers

# Stands for a rank's squared norm. The sum over all ranks stays negative, which shows them the overflow. It
# also stays finite, so the protocol commits an ordinary step.
OVERFLOW: Final = -1e200
LEAST_SCALE: Final = 2.0**-32  # a loss that stays NaN would lower it to 0, by which weights are divided
LARGEST_SCALE: Final = float(np.finfo(np.float32).max)
# Replicas compare their warm-ups, and an overflow shows nothing. A new scaler begins too high on purpose.
WARM_UP_SCALE: Final = 2.0**8
IN_HOOK: Final = (
    "a hook calls unscale_, step or update() of the GradScaler, which would act twice: remove that line, "
    "since with scaler= hooks get unscaled gradients, and the Trainer updates the scale"
)


def enabled_scaler(given: Any) -> GradScaler | None:
    """Return the argument ``scaler``, or None if it is disabled. Raises ConfigError."""
    if given is None:
        return None
    if not (isinstance(given, GradScaler) and type(given).update.__module__.startswith("torch.")):
        raise ConfigError(
            f"scaler is a {type(given).__name__}, with its own rules: give a torch.amp.GradScaler"
        )
    # A hook's ``update(new_scale)`` needs the scale's tensor. On the host, it is read without a wait.
    given.scale(torch.ones((), device="cpu"))
    return given if given.is_enabled() else None


def guarded_in_hook(scaler: GradScaler | None, optimizers: Optimizers) -> AbstractContextManager[None]:
    """Refuse the calls of ``scaler`` whose work the Trainer does. A hook may still set the scale, or train
    another model with it."""
    if scaler is None:
        return nullcontext()
    own_update = scaler.update

    def if_foreign(method: Callable[..., object], optimizer: object, *args: Any, **kwargs: Any) -> object:
        if optimizer in (*optimizers.given, *optimizers.all):
            raise ConfigError(IN_HOOK)
        return method(optimizer, *args, **kwargs)

    def update(new_scale: float | torch.Tensor | None = None) -> None:
        if new_scale is None and not scaler._per_optimizer_states:
            raise ConfigError(IN_HOOK)
        own_update(new_scale)

    unscale, step = partial(if_foreign, scaler.unscale_), partial(if_foreign, scaler.step)
    return scaler_calls_refused(scaler, unscale_=unscale, step=step, update=update)


def advance(scaler: GradScaler, is_finite: bool) -> None:
    """Change the scale as ``scaler.update()`` does after a gradient that ``is_finite``, or is not."""
    state = scaler.state_dict()
    scale, streak = float(np.float32(state["scale"])), state["_growth_tracker"] + 1
    if not is_finite:
        scale, streak = max(scale * state["backoff_factor"], LEAST_SCALE), 0
    elif streak == state["growth_interval"]:
        grown = scale * state["growth_factor"]
        scale, streak = grown if grown <= LARGEST_SCALE else scale, 0
    scaler.load_state_dict(state | {"scale": float(np.float32(scale)), "_growth_tracker": streak})
