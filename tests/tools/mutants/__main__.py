"""Runs the protocol's mutants from the command line."""

from .command import hunt_all

if __name__ == "__main__":
    hunt_all()
