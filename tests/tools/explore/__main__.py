"""Runs the explorer from the command line."""

from .command import explore

if __name__ == "__main__":
    explore()
