"""Builds the event log entry for a replica that starts with fewer GPUs than configured."""

from ..protocol.config import JobConfig
from ..protocol.shrink import ShrunkLayout


def shrunk_fields(config: JobConfig, layout: ShrunkLayout) -> list[object]:
    """Return the last fields of a "shrunk" log entry: the positions without a GPU, the relative speed, the
    microbatch size, and whether stragglers get fewer microbatches."""
    constant = config.batch == "constant"
    microbatch = config.microbatch if constant else layout.microbatch or config.microbatch
    eased = constant and config.stragglers in ("ease", "replace")
    return [list(layout.missing), layout.speed, microbatch, eased]
