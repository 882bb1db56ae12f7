"""Embeddings with ``sparse=True`` get the plain loop's gradients, although autograd shares their values."""

import copy

import pytest
import torch
from torch import nn

from fthsdp import Trainer


@pytest.mark.parametrize("reduce", [lambda rows: rows.square().mean(), torch.sum], ids=["dense", "expanded"])
@pytest.mark.parametrize("sizes", [(2, 8), (8, 1, 3), (1, 3, 9, 27)])
def test_embeddings_that_are_added_with_unequal_weights(sizes, reduce):
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Embedding(30, 4, sparse=sparse) for sparse in (True, True, False, True))
    plain, rows = copy.deepcopy(model), list(map(torch.arange, sizes))
    for tokens in rows:
        (reduce(sum(table(tokens) for table in plain)) * len(tokens) / sum(sizes)).backward()
    expected = [param - param.grad.clone().to_dense() for param in plain.parameters()]

    loader = torch.utils.data.DataLoader(rows)
    for step in Trainer(
        model, torch.optim.SGD(model.parameters(), 1.0), loader, accumulation=len(rows)
    ).steps(1):
        for tokens in step:
            step.backward(reduce(sum(table(tokens) for table in model)), tokens.numel())
    torch.testing.assert_close(list(model.parameters()), expected)
