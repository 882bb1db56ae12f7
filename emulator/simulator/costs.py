"""The table of what each kind of fault may cost with the default settings.

docs/cost_table.py writes the manual's table and the README's tolerances from this file, and the judge takes
its bounds from it. So whoever relaxes the judge changes the promise. Nothing here is imported from the
runtime, whose timeouts must follow the table.
"""

import enum
from typing import Final, NamedTuple

from .history import History

PLAIN_STEP_S: Final = 10.0  # with longer steps, the bounds of silent faults grow in proportion
BRIEF_S: Final = 8.0  # a shorter silence restarts nothing
GRACE_S: Final = 100.0  # a shorter network outage loses no step
HOST_GRACE_S: Final = 50.0  # the same if it hits one of a replica's hosts, and there is a spare
LAST_SAVE_S: Final = 22.0  # what a last save may need after SIGTERM, if other faults disturb it
PATIENT_SAVE_S: Final = 580.0  # the same without SIGTERM
KILL_MARGIN_S: Final = 8.0  # of the scheduler's time after SIGTERM, which no save may need
SPARED_WAIT_S: Final = 50.0  # a shorter wait of the script restarts nothing
WAIT_RESTARTS: Final = 2  # after so many at one line, a stall there may get the full limit
TIMEOUTS_S: Final = {"chunk": 10.0, "round": 60.0, "close": 120.0}  # the defaults that a history may raise
WITHOUT_STORE_S: Final = 10.0  # of that, until a replica saves although its store does not answer
GIVE_UP_S: Final = 600.0  # after so long without hosts or a store, a start may fail
RETRIES: Final = 5
STABLE_S: Final = 30.0  # a replica that fails sooner after its start gets a backoff
LONGEST_BACKOFF_S: Final = 300.0
CATCH_UP_STEPS: Final = 5
WARM_UP_STEPS: Final = 3
STEP_SLACK_S: Final = 0.2  # for the all-reduce and the commit
FTAR_POLLS_S: Final = 0.5  # added to that, because the simulator slows FTAR's polling down
RECONNECT_S: Final = 3.0  # an outage of the store is over only when all have connected again
LINGER_S: Final = 120.0  # for so long, replicas with the last state wait for one that is away
END_S: Final = 5.0  # for a script's export, and the exits of all processes
SILENT_STALL_S: Final = 20.5  # a commit waits half a second for the silent replica, and the next round 20
SECOND_FAULT_S: Final = 10.0  # until a replica that does not answer the abort of a round is left out
SHARD_END_CALLS: Final = 4  # the "few storage calls" where a shard of an iterable dataset ends
STORAGE_CALL_S: Final = 2.0
GOODPUT_ERROR: Final = 0.05
UNCOUNTED_S: Final = 5.0  # what a killed launcher may leave out of the goodput


class Loss(enum.Enum):
    """The steps that are lost if no other replica holds the newest state."""

    NONE = "none"
    NONE_IF_SAVED = "none; it saves first"
    UNSAVED = "unsaved ones"
    AS_ABOVE = "as above"
    GIVEN_UP = "those that the operator gives up"


class Cost(NamedTuple):
    """A row of the table.

    stall_s:    for how long the surviving replicas may stall, in all
    wait_s:     how long it may take until the replica that was hit begins to recover
    alone_s:    the same if no quorum survives, as with one replica
    restarts:   whether the replica's processes may be replaced
    is_silent:  only a timeout can detect it, so its bounds grow with the step
    waits:      how many times the fault's duration is added to ``wait_s`` and ``alone_s``
    stalls:     how many times it is added to ``stall_s``
    """

    fault: str
    stall_s: float
    wait_s: float
    alone_s: float
    loss: Loss = Loss.NONE
    restarts: bool = False
    is_silent: bool = False
    waits: int = 0
    stalls: int = 0


# Retransmissions and retries back off, so they can notice the end of an outage twice as late.
LAUNCH: Final = Cost("a launch", 0, 5, 5, waits=1)
RELAUNCH: Final = Cost("a later launch on nodes", 5, 15, 15, waits=1)
TAKEOVER: Final = Cost(
    "a new launcher has only the checkpoints in the object store", 5, 50, 50, Loss.NONE_IF_SAVED, waits=1
)
KILL: Final = Cost("a rank is killed", 1, 2, 2, Loss.UNSAVED, restarts=True)
ERROR: Final = Cost("an exception", 1, 3, 3, Loss.NONE_IF_SAVED, restarts=True)
BLOCKED_EXIT: Final = ERROR._replace(
    fault="an exception, after which the exit blocks", wait_s=90, alone_s=90, is_silent=True
)
PREEMPTION: Final = Cost("preemption or drain", 1, 5, 5, Loss.NONE_IF_SAVED, restarts=True, waits=1)
HANG: Final = Cost("a rank hangs", SILENT_STALL_S, 90, 90, Loss.NONE_IF_SAVED, restarts=True, is_silent=True)
FREEZE: Final = HANG._replace(fault="a signal stops a rank", loss=Loss.UNSAVED)
BLOCKING_HANG: Final = FREEZE._replace(
    fault="a rank hangs with the GIL, or in an update or its hook", alone_s=630
)
WAIT: Final = HANG._replace(
    fault="the script waits in silence, as for its data", wait_s=30, alone_s=30, waits=1
)
UNTIMED_HANG: Final = Cost(
    "a hang or freeze outside the measured steps",
    SILENT_STALL_S,
    840,
    840,
    Loss.AS_ABOVE,
    restarts=True,
    is_silent=True,
)
LOST_HOST: Final = Cost(
    "a host is lost", SILENT_STALL_S, 35, 135, Loss.UNSAVED, restarts=True, is_silent=True, waits=1
)
CUT_OFF: Final = Cost(
    "one replica loses the network", SILENT_STALL_S, 15, 15, restarts=True, is_silent=True, waits=2
)
NETWORK_OUTAGE: Final = Cost("a partition or network outage", 15, 15, 15, restarts=True, waits=2, stalls=2)
DELAY: Final = Cost(f"a slow link, or a silence of under {BRIEF_S:g} s", 1, 1, 1, waits=2, stalls=2)
STORE_OUTAGE: Final = Cost("the store is down", 5, 5, 5, waits=1, stalls=1)
STORE_LOSS: Final = Cost("the store loses its data", 40, 40, 40)
LAUNCHER_OUTAGE: Final = Cost("the launcher is down", 0, 2, 2, waits=1)
STORAGE_OUTAGE: Final = Cost("the checkpoint storage is down or slow", 0, 5, 5, waits=2)
PAUSE: Final = Cost("`job.pause()`", 1, 1, 1, waits=1)
SHARDED_PAUSE: Final = PAUSE._replace(fault="the same with `Sharded` data and a constant batch", stalls=1)
ROLLBACK: Final = Cost("`tell go-back`, or a damaged checkpoint", 0, 15, 15, Loss.GIVEN_UP)
UNHEARD_EXIT: Final = Cost("a replica exits without the store's knowledge", 0, 120, 120)

TABLE: Final = (
    KILL,
    ERROR,
    BLOCKED_EXIT,
    PREEMPTION,
    HANG,
    LOST_HOST,
    WAIT,
    FREEZE,
    BLOCKING_HANG,
    UNTIMED_HANG,
    CUT_OFF,
    NETWORK_OUTAGE,
    DELAY,
    STORE_OUTAGE,
    STORE_LOSS,
    LAUNCHER_OUTAGE,
    STORAGE_OUTAGE,
    PAUSE,
    SHARDED_PAUSE,
    ROLLBACK,
    UNHEARD_EXIT,
    LAUNCH,
    RELAUNCH,
    TAKEOVER,
)


def scale(cost: Cost, history: History) -> float:
    """Return the factor by which long steps or raised timeouts stretch the seconds of ``cost``."""
    timeouts: dict[str, float] = TIMEOUTS_S | history.settings.get("timeouts", {})
    raised = (timeouts[name] / TIMEOUTS_S[name] for name in ("chunk", "round"))
    return max(history.step_s / PLAIN_STEP_S, *raised) if cost.is_silent else 1.0


def step_s(history: History) -> float:
    """Return the longest time between two commits of a whole job."""
    return history.step_s + STEP_SLACK_S + FTAR_POLLS_S * history.has_ftar


def catch_up_stall_s(history: History, has_taken_over: bool = False) -> float:
    """Return what the survivors may spend on a replica that drops out, beyond the table's stall."""
    settings, seconds = history.settings, replays_s(history)
    if history.fetch_s > (settings.get("catch_up", {}).get("window", 64) - 2) * history.step_s:
        seconds += 2 * history.fetch_s
    is_constant = settings.get("batch") == "constant" or any(launch.elastic for launch in history.launches)
    if is_constant or "max_stream_lag" in settings or has_taken_over:
        seconds += history.step_s  # they train its samples
    return seconds


def restart_s(history: History) -> float:
    """Return the time of a restart's own work: the last saves, the start, the warm-up and their I/O."""
    warm_up_steps = WARM_UP_STEPS if history.script == "trainer" else 0
    start_s = history.start_s + history.compile_s + warm_up_steps * history.step_s
    return start_s + 3 * history.save_s + history.fetch_s


def end_s(history: History) -> float:
    """Return the time from the last commit to the job's exit."""
    return 3 * history.save_s + END_S


def replays_s(history: History) -> float:
    """Return the time to replay the steps that the others train during a catch-up."""
    steps = CATCH_UP_STEPS + 2 * history.fetch_s / max(history.step_s, 0.01)
    return 2 * steps * history.replay_s


def catch_up_s(history: History) -> float:
    """Return the time from joining the job to a commit. A fetch that falls behind may be repeated."""
    return 3 * history.fetch_s + replays_s(history) + CATCH_UP_STEPS * step_s(history)
