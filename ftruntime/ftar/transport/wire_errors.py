"""Classifies a transport error as transient, a lost peer, fatal to the rank or fatal to the job.

An unknown status counts as a lost peer: the round fails, so no doubtful result is used (design 3.4).
"""

from typing import Final

from ftruntime.protocol.errors import ErrorClass

UNREACHABLE: Final = "unreachable"  # no connection could be made, for whatever reason
CLASSES: Final = {
    ErrorClass.TRANSIENT: (
        # verbs: the queue pair stopped; a fresh one may do
        "IBV_WC_RETRY_EXC_ERR",
        "IBV_WC_RNR_RETRY_EXC_ERR",
        "IBV_WC_WR_FLUSH_ERR",
        "IBV_WC_RESP_TIMEOUT_ERR",
    ),
    ErrorClass.PEER_LOST: (
        "NIXL_ERR_REMOTE_DISCONNECT",
        "NIXL_ERR_NOT_FOUND",
        "NIXL_ERR_UNKNOWN",
        # the transport gave up on one transfer: nixl refuses all later ones of that connection, too (!)
        "NIXL_ERR_BACKEND",
        "NIXL_ERR_CANCELED",
        # the slots were taken away from this rank: the peer goes on without it
        "IBV_WC_REM_ACCESS_ERR",
        "IBV_WC_REM_OP_ERR",
        "IBV_WC_REM_ABORT_ERR",
        "closed",
        "reset",
        UNREACHABLE,
    ),
    ErrorClass.LOCAL_FATAL: (
        "NIXL_ERR_INVALID_PARAM",
        "NIXL_ERR_NOT_ALLOWED",
        "NIXL_ERR_REPOST_ACTIVE",
        "IBV_WC_LOC_LEN_ERR",
        "IBV_WC_LOC_PROT_ERR",
        "IBV_WC_LOC_QP_OP_ERR",
        "IBV_WC_LOC_ACCESS_ERR",
        "IBV_WC_FATAL_ERR",
    ),
    ErrorClass.JOB_FATAL: (
        "NIXL_ERR_MISMATCH",
        "NIXL_ERR_NOT_SUPPORTED",
        "IBV_WC_REM_INV_REQ_ERR",
    ),
}
_CLASS_OF_STATUS: Final = {status: kind for kind, statuses in CLASSES.items() for status in statuses}
DEAD: Final = ("reset",)


def error_class(status: str) -> ErrorClass:
    """Return the error class of a transport's status name. Text after a colon is an explanation, and is
    ignored."""
    return _CLASS_OF_STATUS.get(_name(status), ErrorClass.PEER_LOST)


def is_dead(status: str, replaced: bool = False) -> bool:
    """Return whether the transport's error ``status`` proves that the peer's process has ended, so that it
    can no longer write into this rank's memory. A lost connection proves that only if the peer's replica has
    since restarted (``replaced``), because a new life starts only after the previous one has ended (!)."""
    return _name(status) in DEAD or (replaced and error_class(status) is ErrorClass.PEER_LOST)


def is_disconnect(status: str) -> bool:
    """Return whether ``status`` says that the peer disconnected. The peer's process has then probably ended.
    But if the network only reset this connection, the peer can still write through another one.
    """
    return _name(status) == "NIXL_ERR_REMOTE_DISCONNECT"


def _name(status: str) -> str:
    return status.partition(":")[0].strip()
