"""A large gradient is made in pieces, with the bits that it would get at once."""

import pytest
import torch

from ftruntime.train.model.bucket_groups import Group, Piece
from ftruntime.train.state import mean_gradients


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_pieces_change_no_bit_of_a_mean_gradient(monkeypatch, dtype, in_place):
    monkeypatch.setattr(mean_gradients, "CACHED_ELEMENTS", 7)
    monkeypatch.setattr(mean_gradients, "NARROWED_ELEMENTS", 7)
    param, sums = torch.nn.Parameter(torch.zeros(20, 50, dtype=dtype)), torch.arange(1000.0).sin()
    expected = (sums / 3 * 0.5).to(dtype).view_as(param)
    group, block = Group(1000, (Piece(param, 0, 1000),), None), sums.view(torch.uint8)
    mean_gradients.MeanGradients(group, block if in_place else None, in_place).set(block, 3.0, 0.5)
    assert torch.equal(param.grad, expected)
