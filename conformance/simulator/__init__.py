"""The suite that runs the shipped runtime in the simulator."""
