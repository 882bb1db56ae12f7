"""Gives a process its place in the job: identity, process group, and the report of its failure."""
