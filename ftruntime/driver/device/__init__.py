"""Holds a rank's gradients, all-reduce results and state snapshots, and schedules the work on them."""
