"""Merges the event logs of a real job's processes into the single log that the checker reads."""
