"""The four classes of error (design 3.4) and the report that a rank makes of one."""

import enum

import msgspec

from .ids import Replica


class ErrorClass(enum.IntEnum):
    """Classifies an error by the reaction to it, from the cheapest to the most costly."""

    TRANSIENT = 1  # retried on a fresh connection with half the window, a bounded number of times
    PEER_LOST = 2  # the bucket fails, the rank votes no and accuses; the next plan leaves the peer out
    LOCAL_FATAL = 3  # this rank dies and its replica leaves
    JOB_FATAL = 4  # model, layout, geometry, dtype or version differ: the job stops


class ErrorReport(msgspec.Struct, frozen=True, array_like=True):
    """Why a rank cannot finish a round, and which replicas it blames.

    ``accused`` has the replicas that this rank suspects, such as a neighbour that reset its connection, never
    joined the ring, or joined and then stalled. It is empty when the fault is the rank's own.
    """

    error_class: ErrorClass
    reason: str
    accused: tuple[Replica, ...] = ()


class ProtocolError(Exception):
    """Raised for input that no correct peer or driver produces, and never for a fault of the environment."""


class ConfigError(ValueError):
    """A configuration that cannot work. The message names the values and the remedy."""


def passes_differ(step: int, bucket: int) -> str:
    """Return the exit message of a rank that has computed ``step`` twice, and got different gradients."""
    return (
        f"at step {step}: silent corruption: two passes over the same samples differ in bucket {bucket}; "
        "set duplicate_every to 0 if the step is not deterministic"
    )
