"""Decides what a start does with the runs in the checkpoint folder: continue one, follow it, or refuse."""
