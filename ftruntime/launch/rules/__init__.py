"""Decides when a replica is restarted or given up, and whom its failure is charged to."""
