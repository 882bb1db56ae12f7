"""When drawn faults begin and how long they last, for both the simulator and dry runs."""

import math
from random import Random
from typing import Final

LONGEST_OUTAGE_S: Final = 800.0  # longer than any timeout

# The points of each phase of a job. Only an earlier fault leads to those of a recovery.
PHASES: Final = {
    "start": "launcher.start store.read store.register store.put start.connect start.warm_up "
    "start.warm prepared",
    "step": "compute.launch compute.bucket round.reduced round.measured vote.yes leader.voted store.commit "
    "store.taken store.news apply.begin apply.done",
    "save": "checkpoint.save checkpoint.saved store.checkpoint",
    "recovery": "launcher.start store.register start.warm fetch.ask fetch.stage install.begin hold.begin "
    "tap.ask tap.post donor.freeze donor.send donor.release leader.sealing leader.sealed round.drop "
    "compute.reuse store.close store.recover store.rollback restore.begin restore.done link.lost",
}


def spread(r: Random, least: float, most: float) -> float:
    """Draw a number whose orders of magnitude are all equally likely."""
    return float(f"{math.exp(r.uniform(math.log(least), math.log(most))):.2g}")


def draw_duration(r: Random) -> float:
    """Draw the seconds that a fault lasts. Most are below the job's timeouts, and a few are above all."""
    return spread(r, 0.1, r.choices((25.0, 150.0, LONGEST_OUTAGE_S), (15, 4, 1))[0])
