"""Holds what differs between the supported versions of torch (docs/gpus.md)."""
