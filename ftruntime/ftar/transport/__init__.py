"""Moves chunks between members with one-sided writes."""
