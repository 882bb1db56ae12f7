"""The network between ranks, its faults, and the consensus store."""
