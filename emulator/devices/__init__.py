"""Emulated GPUs in two fidelities, their hardware model, and their input data."""
