"""The suite that runs the shipped runtime in the simulator."""

from .suite import SimulatorConformance

__all__ = ["SimulatorConformance"]
