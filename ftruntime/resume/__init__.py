"""Chooses the job that a start continues. ``table.py`` has the rules (docs/checkpoints.md)."""
