"""Event logs of real processes, joined to one."""
