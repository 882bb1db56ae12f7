"""Writes a rank's state to checkpoints and reads it back, with torch.distributed.checkpoint."""
