"""Keeps a job's head, records and leases in a torch.distributed.TCPStore."""

from __future__ import annotations

from .backend import TcpBackend

__all__ = ["TcpBackend"]
