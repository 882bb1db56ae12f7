"""Holds what differs between the supported versions of torch (docs/torch-versions.md)."""
