"""What the terminal and the page call the names in summary.json, which programs read and which stay."""

from typing import Final

_LABELS: Final = {
    "effective training time": "goodput",
    "time-outs": "timeouts",
    "tap": "catch-up bandwidth",
    "typed": "given",
    "synchronous": "checkpoint and restart",
    "synchronous, checkpoints in memory": "in-memory checkpoint and restart",
    "if nobody had to wait": "fthsdp without stalls",
    "this runtime": "fthsdp",
}


def label(name: str) -> str:
    """Return the words for the ``name`` of a check, of a compared system, or of a kind of source."""
    return _LABELS.get(name, name)
