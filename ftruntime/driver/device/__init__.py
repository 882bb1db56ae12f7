"""Keeps a rank's gradients, sums and state copies, and runs the work on them."""
