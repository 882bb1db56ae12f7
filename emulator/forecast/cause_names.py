"""Classifies the free-text cause of a logged failure by the effect that the failure has on a job.

The classification is pessimistic. A failure takes its host out for repair, unless the user's own table says
otherwise, or every word of its cause is known to describe something milder. Only whole words are compared.
"""

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final, Literal, NamedTuple, TypeAlias

from faultinject.causes import CAUSES, Cause

Effect: TypeAlias = Literal["ignore", "flap", "restart", "hang", "reboot", "repair", "hang and repair"]

# The effects, from the mildest to the worst. Only the user's table can choose the first two.
EFFECTS: Final[dict[Effect, str]] = {
    "ignore": "is no failure",
    "flap": "interrupts a link for seconds",
    "restart": "restarts its replica",
    "hang": "hangs its replica until a timeout",
    "reboot": "reboots its host",
    "repair": "takes its host out for repair",
    "hang and repair": "hangs its replica, and takes its host out for repair",
}
NEED_REPAIR: Final = ("repair", "hang and repair")
UNKNOWN: Final = "unknown cause"

_BY_NAME = {cause.name.lower(): cause for cause in CAUSES}

# The numbers that NVIDIA's driver gives to errors (Xid), by the row of the cause table that they belong to.
_XID = re.compile(r"\bs?xid\W{0,3}(?:\([^)]*\)\W*)?(\d{1,3})\b", re.IGNORECASE)
_XID_CAUSES = {
    "HBM3 memory": (48, 63, 64, 92, 94, 95, 160, 171, 172),
    "PCIe device": (38, 79),
    "faulty GPU compute": (61, 62, 69, 74, 119, 120, 121, 122, 123, 140, 143, 149),
    "software": (13, 31, 43, 45),
}
_BY_XID = {number: name for name, numbers in _XID_CAUSES.items() for number in numbers}

_HANG = "nccl|watchdog|collective|hangs?|hanging|hung|stuck|deadlock|time ?outs?|timed out"
_REBOOT = "reboot(?:ed)?|power (?:cycle|loss|cut|outage)"
_KERNEL = "kernel|panic|soft lockup|oops"
_SOFTWARE = "software|segfault|segmentation|exception|out of memory|oom|python|assert(?:ion)?|bug|user code"
# The first rule that matches names the cause, so that "reboot after a kernel panic" is a panic.
_WORDS = (
    ("silent data corruption", "silent data corruption|sdcs?|nan loss|loss spike"),
    ("HBM3 memory", r"hbm\d?e?|ecc|dbe|double bit|row ?remap\w*|page retire\w*|gpu memory"),
    ("PCIe device", "pcie?|off the bus|otb|lost gpu|gpu (?:is )?(?:lost|missing|dropped)|aer"),
    ("faulty GPU compute", "gpus?|nvlink|nvswitch|sram|gsp"),
    ("network", "network|nic|link ?(?:flap|down)|infiniband|ib|ethernet|switch|cables?|optics?|roce"),
    ("host maintenance", "maintenance|drain(?:ed)?|preempted|evicted|upgrade|cordon(?:ed)?"),
    ("NCCL time-out", _HANG),
    ("kernel", _KERNEL),
    ("reboot", _REBOOT),
    ("software", _SOFTWARE),
)
_RULES = tuple((_BY_NAME[name.lower()], re.compile(rf"\b(?:{words})\b")) for name, words in _WORDS)
_HANGS = re.compile(rf"\b(?:{_HANG})\b")
# These words may accompany a mild cause without suggesting that anything is broken.
_NEUTRAL = (
    r"a|an|the|in|of|on|at|after|by|other|error|fault|failure|crash|killed|detected|caught|unexpected|"
    r"job|training|rank|process|script|application|operation|cuda|\d+"
)
_MILD = re.compile(rf"\b(?:{_HANG}|{_REBOOT}|{_KERNEL}|{_SOFTWARE}|{_NEUTRAL})\b")
_MILD_EFFECTS: dict[str, Effect] = {
    "NCCL time-out": "hang",
    "kernel": "reboot",
    "reboot": "reboot",
    "software": "restart",
}


class Reading(NamedTuple):
    """Holds the ``effect`` on the job that is assumed for a logged failure, and the ``basis`` for it."""

    effect: Effect
    basis: str


def read_cause(text: str, table: Mapping[str, Effect]) -> Reading:
    """Classify a logged failure's cause ``text`` by its effect on the job. The keys of the user's ``table``
    may contain ``*``; the first key that matches the whole text counts."""
    for pattern, effect in table.items():
        if matches(text, pattern):
            return Reading(effect, "failures.trace_causes")
    cause = cause_of(text)
    numbers = [int(number) for number in _XID.findall(text)]
    words = _words(_XID.sub(" ", text))
    is_mild = not _MILD.sub("", words).strip() and all(_BY_XID.get(n) == "software" for n in numbers)
    if cause is not None and cause.name in _MILD_EFFECTS:
        if is_mild:
            return Reading(_MILD_EFFECTS[cause.name], cause.name)
        cause = None
    return Reading("hang and repair" if _HANGS.search(words) else "repair", cause.name if cause else UNKNOWN)


def matches(text: str, pattern: str) -> bool:
    """Compare a whole cell with a user's pattern, in which ``*`` is any text and letter case is ignored."""
    literal = re.sub(r"[\[?]", r"[\g<0>]", pattern.strip().lower())
    return fnmatchcase(text.strip().lower(), literal)


@lru_cache(maxsize=4096)
def cause_of(text: str) -> Cause | None:
    """Return the row of the published cause table that ``text`` names, or None if no rule knows it."""
    number = _XID.search(text)
    if number and int(number[1]) in _BY_XID:
        return _BY_NAME[_BY_XID[int(number[1])].lower()]
    words = _words(text)
    return next((cause for cause, rule in _RULES if rule.search(words)), None)


def _words(text: str) -> str:
    return " ".join(re.findall(r"[^\W_]+", text.lower()))
