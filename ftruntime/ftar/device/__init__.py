"""Sums chunks on a GPU with kernels, or on a CPU thread."""
