"""Watches a script without a Trainer: its saves, its restarts, and whether it trains alone. It imports no
torch."""
