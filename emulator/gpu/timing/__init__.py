"""Predicts the time of a step from the operations that mock GPUs have recorded (docs/dry-runs.md)."""
