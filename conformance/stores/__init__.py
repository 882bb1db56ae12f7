"""The conformance suite for consensus stores: inherit from ``ConsensusStoreConformance``."""

from .member import Member, Place, Served
from .relay import Relay
from .suite import ConsensusStoreConformance

__all__ = ["ConsensusStoreConformance", "Member", "Place", "Relay", "Served"]
