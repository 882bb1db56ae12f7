"""Describes a real or emulated job to the checker."""

from typing import Any, Final

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.plan import beginning

SLACK_S: Final = 60.0  # a real machine is busy, and processes take their time to start


def meta_of(config: JobConfig, hangs: bool = False) -> dict[str, Any]:
    """Return the content of the log's first entry. The time bounds in it follow from the job's timeouts.

    ``hangs`` says that a rank hung, which the others notice only when the round times out.
    """
    c, t = config, config.timeouts
    stall = 2 * t.close + t.lease + t.rollback_grace
    if hangs:
        stall += t.round + t.chunk
    return {
        "schema": 1,
        "replicas": c.replicas,
        "ranks_per_replica": c.ranks_per_replica,
        "buckets": len(c.ftar.buckets),
        "min_replicas": c.min_replicas,
        "streams": c.stream_count,
        "samples_per_step": c.samples_per_step,
        "max_stream_lag": c.max_stream_lag,
        "seed": 0,
        "fidelity": "tensor",
        "catch_up": c.catch_up.mode,
        "origin_step": c.origin.step,
        "origin_ledger": list(c.origin.ledger) or None,
        "lineage_root": beginning(c).lineage,
        "divisor": c.divisor,
        "lr_scaling": c.lr_scaling,
        "store_epoch": 1,
        "on_unreadable": c.on_unreadable,
        **({"batch": c.batch} if c.batch == "constant" else {}),
        **({} if c.ftar.wire_dtype == "same" else {"wire_dtype": c.ftar.wire_dtype}),
        "convergence_bound_s": SLACK_S + stall,
        "progress_bound_s": SLACK_S + stall,
        "stall_bound_s": stall,
        "rollback_grace_s": t.rollback_grace,
    }
