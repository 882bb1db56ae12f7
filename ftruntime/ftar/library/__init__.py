"""Sums gradients with a collective library, NCCL or gloo, instead of FTAR's own ring."""
