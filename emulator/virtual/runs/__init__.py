"""Runs one emulation: builds it from settings, shows its progress, checks it and writes its summary."""
