"""The training scripts that simulated ranks run."""
