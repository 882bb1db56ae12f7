"""Finds a change of the model that only the main rank makes between two phases (docs/train.md).

Every process restarts for the next phase, and then none is the main rank of the ended one, so that change
would be lost. The main rank notes which parameters it has changed, and the others compare theirs.
"""

import contextlib
import weakref
import zlib
from pathlib import Path
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn

from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.train.model.bucket_groups import local, sampled_elements

NOTE: Final = "changed-by-main.json"


class _Sample(NamedTuple):
    shape: torch.Size
    local_shape: torch.Size
    elements: Tensor


class PhaseEdits:
    """Watches ``model`` from the end of its loop on, without keeping it alive. ``files`` has the digests of
    the script's source: the note of an earlier version says nothing about a mended one."""

    def __init__(self, model: nn.Module, files: dict[str, str]) -> None:
        self.model = weakref.ref(model)
        self._source = zlib.crc32(repr(sorted(files.items())).encode())
        self._at_end = _sampled(model)
        self.lost: list[str] = []

    def note(self, folder: Path) -> None:
        """Store what this rank, the main one, has changed. Raises OSError."""
        if changed := self._changed():
            write_note(folder / NOTE, (self._source, changed))

    def compare(self, folder: Path) -> None:
        """Set ``lost`` to the parameters that the main rank has changed, and this one has not."""
        with contextlib.suppress(OSError):  # the phase's checkpoint reports such a disk
            source, names = read_note(folder / NOTE, tuple[int, list[str]]) or (0, [])
            if source == self._source:
                self.lost = sorted(set(names).difference(self._changed()))

    def _changed(self) -> list[str]:
        model, changed = self.model(), []
        for name, now in ({} if model is None else _sampled(model)).items():
            old = self._at_end.get(name)
            if old is None or old.shape != now.shape:
                changed.append(name)
            # An export may leave FSDP's parameters gathered, or cast the model.
            elif old.local_shape == now.local_shape and old.elements.dtype == now.elements.dtype:
                changed += [name] * (
                    not torch.equal(old.elements.view(torch.uint8), now.elements.view(torch.uint8))
                )
        return changed


def _sampled(model: nn.Module) -> dict[str, _Sample]:
    return {
        name: _Sample(param.shape, local(param).shape, sampled_elements(param).cpu())
        for name, param in model.named_parameters()
        if type(local(param)) in (Tensor, nn.Parameter) and not param.is_meta
    }
