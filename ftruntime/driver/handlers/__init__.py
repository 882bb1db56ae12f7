"""Carries out the protocol's effects, one topic a file, and reports the results as events."""
