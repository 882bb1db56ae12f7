"""Implements ``fthsdp run``, which runs a training script on mock GPUs with faults (docs/dry-runs.md)."""
