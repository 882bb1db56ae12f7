"""Writes histories briefly, and reads their logs."""

import json
import re

from emulator.simulator.history import History
from emulator.simulator.reduce import story
from emulator.simulator.validation import loads


def fault(kind, follows=False, calls=0, wait=(), **fields):
    onset = {} if fields.keys() & {"at", "point"} else {"point": "compute.launch", "step": 2}
    return {"fault": {"kind": kind, **onset, **fields}, "follows": follows, "calls": calls, "wait": wait}


def job(*faults, script="driver", settings=(), step_s=1.0, save_s=0.0, seed=0, until=8, **launch):
    times = {"step_s": step_s, "save_s": save_s, "seed": seed}
    times |= {name: launch.pop(name) for name in History.__struct_fields__ if name in launch}
    launches = [{"until": until, "faults": faults, **launch}]
    return loads(
        json.dumps({"script": script, "launches": launches, "settings": dict(settings), **times}).encode()
    )


def check(simulator, history):
    """Return the outcome of a history that must meet all of its faults, and have no finding."""
    outcome = simulator.run(history)
    assert not outcome.findings, story(outcome)
    assert len(outcome.injected) == sum(len(launch.faults) for launch in history.launches), story(outcome)
    return outcome


def times_of(outcome, pattern):
    return [float(line.split()[0]) for line in outcome.log if re.search(pattern, line)]


def restarted(outcome):
    """Return the replicas that were started more than once."""
    return {int(replica) for replica in re.findall(r"replica (\d), restart [1-9]", story(outcome))}
