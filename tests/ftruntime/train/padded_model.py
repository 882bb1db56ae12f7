"""A model for ``shrink_jobs.py`` whose tensor-parallel layers are padded."""

import contextlib
from collections.abc import Iterator
from unittest import mock

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    loss_parallel,
    parallelize_module,
)
from torch.nn import functional as F

from fthsdp import Padded
from tests.ftruntime.train import shrink_jobs as jobs

VOCABULARY, WIDTH, HEAD_SIZE, QUERIES_PER_KEY = 512, 16, 4, 2


class Model(nn.Module):
    """Has grouped-query attention, a gated MLP and a split vocabulary, of which no size divides by 3 or 7."""

    hidden = 512
    head_style = ColwiseParallel(use_local_output=False)

    def __init__(self, heads: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.kv_heads, keys = heads, heads * HEAD_SIZE
        self.embedding, self.head = nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.query, self.out = (
            nn.Linear(WIDTH, keys * QUERIES_PER_KEY),
            nn.Linear(keys * QUERIES_PER_KEY, WIDTH),
        )
        self.key, self.value = (nn.Linear(WIDTH, keys, bias=False) for _ in range(2))
        self.gate, self.up = (nn.Linear(WIDTH, self.hidden) for _ in range(2))
        self.down = nn.Linear(self.hidden, WIDTH)

    def activation(self, hidden: Tensor) -> Tensor:
        return F.softplus(hidden)  # not zero at zero, so the padding gets a gradient

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        q, k, v = (
            f(x).unflatten(-1, (-1, HEAD_SIZE)).transpose(1, 2) for f in (self.query, self.key, self.value)
        )
        q = F.rms_norm(q, [HEAD_SIZE], eps=1e-5)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return self.head(x + self.down(self.activation(self.gate(x) * self.up(x))))

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        loss = F.cross_entropy(self(x).flatten(0, 1), y.flatten())
        return loss.full_tensor() if isinstance(loss, DTensor) else loss

    def distributed(self, mesh: DeviceMesh) -> nn.Module:
        plan = {name: Padded(ColwiseParallel(), self.kv_heads) for name in ("query", "key", "value")}
        plan["out"] = Padded(RowwiseParallel(), self.kv_heads)
        plan |= {name: Padded(ColwiseParallel()) for name in ("gate", "up")}
        plan["down"] = Padded(RowwiseParallel())
        plan["embedding"] = Padded(RowwiseParallel(input_layouts=Replicate()))
        plan["head"] = Padded(self.head_style)
        return parallelize_module(self, mesh, plan)


@contextlib.contextmanager
def as_model(model: type[Model], heads: int = 4) -> Iterator[None]:
    """Let the jobs of ``shrink_jobs.py`` train the class ``model``."""
    parts = {"transformer": lambda: model(heads), "distributed": model.distributed, "loss_of": model.loss}
    with mock.patch.multiple(jobs, **parts), loss_parallel():
        yield
