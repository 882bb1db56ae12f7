"""One job run by several processes, on one machine or on more (design 5)."""
