"""Runs ranks on other hosts, and keeps a record of each host."""
