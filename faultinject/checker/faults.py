"""Tracks which injected faults are in effect, and which replicas they affect.

The log has each fault as a map with arbitrary keys, of which the checker reads only ``kind`` and the target.
If it cannot tell the target, it assumes the whole job, and so checks too little rather than too much. A fault
is in effect until its ``heal`` entry. A fault of processes (crash, hang, slow ...) ends at the latest with
the life that it hit, and a loss of the store's content ends when the store begins a new epoch. Some kinds are
instantaneous.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

SURROUNDINGS = (
    "partition", "link", "network", "store", "consensus", "latency", "bandwidth", "loss", "flap", "message",
    "hang_at_start",
)  # fmt: skip
CONTENT_LOST = ("store_empty", "store_restored_old")
ONCE = (
    "store_lost_answer", "corrupt_gradient", "nan_gradient", "inf_gradient", "corrupt_parameter",
    "corrupt_optimizer", "corrupt_chunk", "corrupt_range", "donor_lost", "loader_killed", "clock_jump",
    "scale_up", "gpu_broken", "gpu_repaired",
)  # fmt: skip
# Make a restart late, double or larger, or spoil what lies in storage: felt by nothing that runs.
NOBODY = ("launcher_delay", "launcher_twice", "checkpoint_damaged", "gpu_repaired")
EVERYONE = -1  # stands for the whole job in a set of replicas
STORE = -2  # stands for the consensus store
NEVER = float("-inf")


class Active(NamedTuple):
    """Describes an injected fault that is in effect. ``who`` holds the affected replicas. If ``bound`` is
    true, the fault ends when the processes of one of these replicas exit."""

    fault: dict[str, Any]
    who: frozenset[int]
    bound: bool


def touched(fault: dict[str, Any]) -> frozenset[int]:
    """Return the replicas that ``fault`` affects. EVERYONE stands for the job, and STORE for the store.

    The fields of ``fault`` are tried in this order, and the first that gives an answer decides:
    - ``kind``, if that kind of fault hits the store or nobody.
    - ``groups`` of a partition. The group with the store, or else the largest group, is unaffected.
    - ``rank``, ``host``, ``rack``, ``replica``, or the ``replicas`` of a building or a link.
    """
    kind = str(fault.get("kind", ""))
    if kind in NOBODY:
        return frozenset()
    if "store" in kind or "consensus" in kind:
        return frozenset((STORE,))
    if fault.get("groups"):
        return _cut_off(fault["groups"])
    targets = [*map(fault.get, ("rank", "host", "rack", "replica")), *(fault.get("replicas") or ())]
    replicas = (target[0] if isinstance(target, list) and target else target for target in targets)
    return frozenset(each for each in replicas if isinstance(each, int)) or frozenset((EVERYONE,))


def _cut_off(groups: Iterable[Iterable[Any]]) -> frozenset[int]:
    ranked = sorted((set(group) for group in groups), key=lambda group: ("store" in group, len(group)))
    lost = {party for group in ranked[:-1] for party in group}
    return frozenset(STORE if party == "store" else int(party) for party in lost)


class Faults:
    """Tracks the faults in effect, and when each replica was last affected by one."""

    def __init__(self) -> None:
        self.active: list[Active] = []
        self._until: dict[int, float] = {}
        self.last = NEVER  # time of the last fault or heal
        self.seen = 0

    def begin(self, t: float, fault: dict[str, Any]) -> None:
        """Record that ``fault`` begins at ``t``. A one-off fault is recorded, but does not stay active."""
        kind, who = str(fault.get("kind", "")), touched(fault)
        around = any(word in kind for word in SURROUNDINGS) or EVERYONE in who
        if kind not in ONCE:
            self.active.append(Active(fault, who, not around))
        self.last = t
        self.seen += 1
        self._mark(t, who)
        if kind in CONTENT_LOST:  # lives that the store forgot have to begin anew
            self._mark(t, (EVERYONE,))

    def lose_store(self, t: float) -> None:
        """Record that any fault may have hit any replica unseen, from ``t`` until the next epoch."""
        self.active.append(Active({"kind": "store_empty"}, frozenset((EVERYONE,)), False))
        self.last = t
        self.seen += 1

    def heal(self, t: float, fault: dict[str, Any]) -> None:
        self._end(t, [a for a in self.active if _same(a.fault, fault)][:1])
        self.last = t

    def life_over(self, t: float, replica: int) -> None:
        """End the faults of processes (crash, hang, slow ...) in ``replica``, whose processes have exited."""
        self._end(t, [a for a in self.active if a.bound and replica in a.who])

    def new_epoch(self, t: float) -> None:
        """End the faults that erased the store's content, now that the store has a head again."""
        lost = [a for a in self.active if a.fault.get("kind") in CONTENT_LOST]
        self._end(t, lost)
        if lost:
            self._mark(t, (EVERYONE,))

    def _end(self, t: float, over: list[Active]) -> None:
        for fault in over:
            self.active.remove(fault)
            self._mark(t, fault.who)

    def _mark(self, t: float, who: Iterable[int]) -> None:
        for replica in who:
            self._until[replica] = t

    def on(self, replica: int) -> bool:
        """Whether a fault is in effect on ``replica`` or on the whole job."""
        return any(replica in a.who or EVERYONE in a.who for a in self.active)

    def store_away(self) -> bool:
        return any(STORE in a.who or EVERYONE in a.who for a in self.active)

    def touched_since(self, replica: int, t: float) -> bool:
        """Whether a fault affected ``replica`` (or the whole job) at ``t`` or later."""
        return self.on(replica) or max(self._until.get(who, NEVER) for who in (replica, EVERYONE)) >= t

    def clean_since(self, replica: int, t: float) -> bool:
        """Whether no fault has affected ``replica`` or the store from ``t`` until now."""
        last = max(self._until.get(who, NEVER) for who in (replica, STORE, EVERYONE))
        return last < t and not self.on(replica) and not self.store_away()


def _same(active: dict[str, Any], healed: dict[str, Any]) -> bool:
    """Whether the ``heal`` entry ``healed`` is about ``active``. Only fields that both have are compared."""
    return active.get("kind") == healed.get("kind") and all(
        active[key] == value for key, value in healed.items() if key in active
    )
