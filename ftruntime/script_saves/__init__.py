"""Follows the checkpoints that an unchanged script writes, for ``--resume``. It imports no torch."""
