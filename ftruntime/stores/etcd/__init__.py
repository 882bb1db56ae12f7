"""Keeps a job's head, records and leases in etcd, on one server or a cluster."""

from .backend import EtcdBackend
from .history import history

__all__ = ["EtcdBackend", "history"]
