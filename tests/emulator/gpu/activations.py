"""Layers that keep large activations for the backward pass, and compute little."""

import torch


class _Kept(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, size):
        ctx.save_for_backward(torch.empty(size, dtype=torch.uint8, device=x.device))
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient, None


class Layer(torch.nn.Linear):
    """Its activations take ``factor`` times the bytes of its float32 gradient."""

    def __init__(self, width, factor):
        super().__init__(width, width, bias=False, device="cuda")
        self.kept_bytes = factor * 4 * width * width

    def forward(self, x):
        return _Kept.apply(super().forward(x), self.kept_bytes)
