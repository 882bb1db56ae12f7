"""Holds each state in which no stall is timed (ftruntime/launch/README.md) to the table of costs."""

import itertools
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from emulator.simulator import costs
from emulator.simulator.reduce import story
from ftruntime import launch
from ftruntime.driver.watchdog import Watchdog
from ftruntime.health.heartbeat import Condition, Slot, Vitals
from ftruntime.launch.rules.supervisor import Backoff, Limits, Supervisor
from ftruntime.protocol.head import Checkpoint, Commit
from tests.ftruntime.protocol import builders

from .jobs import check, fault, job, times_of

SECTION = Path(launch.__file__).with_name("README.md").read_text().partition("### When stalls are not")[2]
ROWS = [line.split(" | ") for line in SECTION.partition("\n## ")[0].splitlines() if line.startswith("| ")]
LISTED = {state.removeprefix("| "): cost.removesuffix(" |") for state, _, cost in ROWS[1:]}
COSTS = {cost.fault: cost for cost in costs.TABLE}
EXIT = r"rank 0/\d.0 +\[exits"
HANG, ERROR = fault("hang", rank=[0, 0]), fault("out_of_memory", rank=[0, 0])
TRAINER = {"script": "trainer", "until": 5}


def then(kind, at=0.0, **fields):
    return fault(kind, follows=True, at=at, **fields)


# For each state a history, the duration D of its fault, and the line with which the state ends.
HISTORIES = {
    "has not joined": (job(fault("hang", point="launcher.start", rank=[0, 0]), until=2), 0, EXIT),
    "waits for other replicas or the store": (
        job(fault("store_away", duration=300), until=3),
        300,
        "reaches step 3",
    ),
    "is in `job.pause()`": (
        job(fault("evaluation", replica=0, duration=900), step_s=0.1, **TRAINER),
        900,
        "reaches step 5",
    ),
    "waits for its last save": (job(fault("disk_full", rank=[0, 0], duration=900), ERROR, until=4), 0, EXIT),
    "cannot exit after an error": (job(ERROR, habits=["thread"], **TRAINER), 0, EXIT),
    "runs the script's code after an error or a `break`": (
        job(ERROR, then("hang", 30.0, rank=[0, 0]), habits=["upload"], **TRAINER),
        0,
        EXIT,
    ),
    "has finished its loop": (
        job(
            fault("live_page", point="apply.done", step=3),
            then("hang", 0.4, rank=[0, 0]),
            until=3,
            requeues=False,
        ),
        0,
        EXIT,
    ),
    "is on a silent node": (
        job(fault("pause", host=[0, 0], duration=200), way="nodes", spares=1),
        0,
        "restart 1: running",
    ),
    "hangs while the store is away": (job(HANG, then("store_away", duration=700), until=4), 0, EXIT),
    "hangs while the launcher is down": (
        job(HANG, then("launcher_down", replica=0, duration=900), until=4),
        0,
        EXIT,
    ),
    "hangs while the job ends": (
        job(fault("hang", rank=[0, 0], wait=["gil"]), then("notice", 5.0, seconds=120.0), until=4),
        5 + 25,
        EXIT,
    ),
}


def test_each_listed_state_has_a_row_of_the_table_and_a_history():
    priced = {state for state, cost in LISTED.items() if cost != "none"}
    assert priced == HISTORIES.keys() and {LISTED[state] for state in priced} <= COSTS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("state", HISTORIES)
def test_an_untimed_state_ends_within_its_cost(simulator, state):
    history, duration_s, end = HISTORIES[state]
    cost, outcome = COSTS[LISTED[state]], check(simulator, history)
    seconds = times_of(outcome, end)[0] - times_of(outcome, " fault ")[0]
    print(f"{state}: {seconds:.0f} s")
    assert 20 < seconds <= cost.alone_s + cost.waits * duration_s, story(outcome)


def is_timed(
    condition, is_joined=True, is_paused=False, has_left_loop=False, has_store=True, is_ending=False
):
    """Return whether a replica whose state is saved is ended if it stays in ``condition``."""
    config, members = builders.job(), builders.lives(0)
    first = builders.head_of(config, builders.train_plan(config, 1, members))
    saved = (Checkpoint(step=1, lineage="1", name="saved", ledger=()),)
    supervisor = Supervisor([0], Backoff(1.0, 1.0, 1.0), Limits(hang_s=20.0))
    supervisor.started(0, 0.0)
    supervisor.registered(0, int(is_joined))
    supervisor.see_head(
        replace(first, chain=(first.chain[0], Commit(1, "1", 1, members)), checkpoints=saved), 0
    )
    supervisor.paused(0, is_paused)
    if has_left_loop:
        supervisor.left_loop(0)
    if is_ending:
        supervisor.end_job()
    return any(supervisor.poll(0, Vitals(condition, round_s=10.0), has_store) for _ in range(30))


def listed_state(condition, is_joined, is_paused, has_left_loop, has_store, is_ending):
    """A replica's pause in the protocol is no reason, since on GPUs it lasts beyond ``job.pause()``."""
    reasons = {
        "hangs while the job ends": is_ending,
        "hangs while the store is away": not has_store,
        "is on a silent node": condition is Condition.UNREACHABLE,
        "is at a debugger's prompt": condition is Condition.DEBUGGED,
        "has not joined": not is_joined and condition is not Condition.SUSPENDED,
        "waits for other replicas or the store": condition is Condition.IDLE,
        "is in `job.pause()`": condition is Condition.PAUSED,
        "waits for its last save": condition is Condition.SAVING,
        "has finished its loop": condition is Condition.UNWATCHED,
        "runs the script's code after an error or a `break`": has_left_loop and condition is Condition.BUSY,
    }
    return next((state for state, applies in reasons.items() if applies), None)


def test_the_launcher_times_every_state_that_is_not_listed():
    for facts in itertools.product(Condition, *[(False, True)] * 5):
        state = listed_state(*facts)
        assert is_timed(*facts) == (state is None) and state in (None, *LISTED), facts


@pytest.mark.parametrize("is_seeking", [False, True])
def test_a_seek_advances_for_the_launcher_and_is_timed_by_the_watchdog(is_seeking):
    slot = Slot.create(0)
    watchdog = Watchdog({"training": lambda task: None}, 20.0, print)
    watchdog._slot, watchdog.is_seeking = Slot(os.dup(slot.file), slot.offset), is_seeking
    for _ in range(21):
        before = slot.read()[1].advances
        watchdog._tick()
    assert (slot.read()[1].advances > before) == is_seeking and watchdog.busy_s >= watchdog.limit_s
    watchdog.close()
