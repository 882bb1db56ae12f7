"""Decides whether and when a failed replica is restarted, and which ranks and hosts are to blame."""
