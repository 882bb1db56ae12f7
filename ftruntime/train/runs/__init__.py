"""Decides whether a starting process joins a run in the checkpoint folder, begins one, or is refused."""
