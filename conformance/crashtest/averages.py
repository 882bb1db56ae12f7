"""Recognises the moving averages of weights among the tensors that a job keeps beside its model.

In each step, an average moves part of the way from its last value towards its parameter. The log holds only
each tensor's *sketch*, a few random projections. Projections are linear, so an average's sketch moves towards
the parameter's sketch in the same way.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

import numpy as np

from .history import Step

ASKEW: Final = 0.1  # the sine of the angle by which rounding may turn a move from its direction
WHOLE_WAY: Final = 0.99  # a tensor that moves further towards the weights is only a copy of them


def moving_averages(steps: Sequence[Step]) -> dict[str, str]:
    """Return the path of each average in the undisturbed ``steps``, with the name of its parameter."""
    found: dict[str, str] = {}
    # The best or the previous weights move in a similar direction, but equal those of some step.
    copied = {whole.sketch for step in steps for whole in step.view.tensors("weights").values()}
    for before, after in pairwise(steps):
        weights = [item for step in (after, before) for item in step.view.tensors("weights").items()]
        targets = np.array([whole.sketch for _, whole in weights])
        for view in after.views.values():
            earlier = before.view_of(view.first.replica).tensors("copies")
            for path, whole in view.tensors("copies").items():
                if path in earlier and path not in found and whole.sketch not in copied:
                    start = np.array(earlier[path].sketch)
                    index = _direction_of(np.array(whole.sketch) - start, targets - start)
                    found |= {} if index is None else {path: weights[index][0]}
    return found


def _direction_of(move: Any, directions: Any) -> int | None:
    """Return the index of the row of ``directions`` that points the same way as the vector ``move`` and is
    longer, or None."""
    with np.errstate(all="ignore"):
        fractions = directions @ move / (directions * directions).sum(1)
        sines = np.linalg.norm(move - fractions[:, None] * directions, axis=1) / np.linalg.norm(move)
    sines = np.where((fractions > 0) & (fractions < WHOLE_WAY) & (sines < ASKEW), sines, np.inf)
    return int(sines.argmin()) if np.isfinite(sines).any() else None
