"""Starts, watches and ends the processes of ranks on one host."""
