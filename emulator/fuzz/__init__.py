"""Fuzzing: runs random fault schedules on the protocol, checks them, and shrinks those that fail."""
