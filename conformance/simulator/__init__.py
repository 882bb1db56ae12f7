"""Runs the shipped runtime under a virtual operating system, through drawn faults (simulator/README.md)."""
