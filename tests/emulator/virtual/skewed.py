"""Splits an emulated log into what real processes would write, each with a clock of its own."""

import math
import random

from faultinject.checker import check
from faultinject.checker.entries import WORK
from faultinject.checker.run import STATE
from faultinject.journals.merge import Logs, merge
from faultinject.journals.run_log import framed

ONE = frozenset({"a"})
SITES = ("cluster", "unrecorded", "etcd", "store_apart")


def split(log):
    """On one machine. Kinds that only the emulator logs are left out."""
    logs, ranks = Logs([], [], [], [], ONE, ONE, ONE), {}
    for number, (kind, time, *fields) in enumerate(log):
        entry = [kind, time + 1e-5 * number, *fields]  # no real cause has the time of its effect
        if kind in ("head", "register", "final", "goes_on"):
            logs.heads.append(entry)
        elif kind in ("crash", "exit") and entry[3]:
            logs.launcher.append(entry)
        elif kind in ("fault", "heal"):
            logs.noted.append(entry)
        elif kind in (*WORK, *STATE, "resources"):
            ranks.setdefault(tuple(entry[2:5]), []).append(entry)
        elif kind in ("shrunk", "grows"):
            ranks.setdefault((*entry[2:4], 0), []).append(entry)
    logs.ranks = list(ranks.values())
    return logs


def skewed(logs, site, seed, drift=0.02):
    """Offsets range from milliseconds to months, and rates wander by up to twice ``drift``."""
    draw = random.Random(seed)

    def shift(entries):
        offset = draw.choice([-1, 1]) * 10 ** draw.uniform(-3, 7)
        rate, period = 1 + draw.uniform(-drift, drift), draw.uniform(1, 100)
        for entry in entries:
            entry[1] = offset + rate * entry[1] + drift * period * math.sin(entry[1] / period)

    draw.shuffle(logs.ranks)
    for journal in logs.ranks:
        shift(journal)
    logs.rank_clocks = frozenset("bc")
    if site == "unrecorded":
        logs.rank_clocks = logs.store_clocks = logs.launcher_clocks = frozenset({"unknown"})
    if site in ("etcd", "store_apart"):
        shift(logs.launcher + logs.noted)
        logs.launcher_clocks = frozenset("d")
    if site == "etcd":
        logs.store_clocks, skews = frozenset(), {}
        for head in logs.heads:
            writer = head[6][0] if head[0] == "head" and head[6] else head[2]
            head[1] += skews.setdefault(writer, draw.choice([-1, 1]) * 10 ** draw.uniform(-3, 4))
    return logs


def judged(logs, meta):
    """The checker's result and the caveats. Real jobs state no bound on calm steps."""
    merged = merge(logs)
    return check(framed(merged, meta | {"calm_bound_s": None, "hang_bound_s": None})), merged.caveats


def violated(result):
    return {name for name, found in result.invariants.items() if found.violated}
