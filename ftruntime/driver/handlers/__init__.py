"""Handlers that carry out the actions (effects) which the protocol requests, and report back with events."""
