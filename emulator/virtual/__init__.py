"""Runs all ranks of a job in virtual time, on the real protocol (README.md)."""
