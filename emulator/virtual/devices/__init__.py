"""Emulated GPUs, which hold either integer hashes or small tensors, their hardware model and input data."""
