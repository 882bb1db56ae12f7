"""Runs the shipped runtime under a virtual operating system, through drawn faults (README.md).

This file imports nothing, because the simulator must replace the operating system before the runtime loads.
"""
