"""Words the simulator's table of costs for the manual, and its tolerances for its README."""

from typing import Final

from emulator.simulator.costs import (
    CATCH_UP_STEPS,
    END_S,
    FTAR_POLLS_S,
    GIVE_UP_S,
    GOODPUT_ERROR,
    GRACE_S,
    HOST_GRACE_S,
    KILL_MARGIN_S,
    LAST_SAVE_S,
    LONGEST_BACKOFF_S,
    PATIENT_SAVE_S,
    RECONNECT_S,
    RETRIES,
    SECOND_FAULT_S,
    SHARD_END_CALLS,
    STABLE_S,
    STEP_SLACK_S,
    STORAGE_CALL_S,
    TABLE,
    UNCOUNTED_S,
    WAIT_RESTARTS,
    WARM_UP_STEPS,
    WITHOUT_STORE_S,
    Cost,
)

NOTES: Final = f"""\
- *Alone* means that fewer than `min_replicas` survive, as in any job of one replica.
- After SIGTERM, no step is lost if the scheduler waits for one step, two saves and {KILL_MARGIN_S:g} s.
  Beside other faults, the step and the saves must take under {LAST_SAVE_S:g} s, or
  {LAST_SAVE_S - WITHOUT_STORE_S:g} s if the store is lost. A paused replica may exit without a save.
- Without SIGTERM, unsaved steps may be lost if the last save takes over {PATIENT_SAVE_S:g} s. The same limit
  applies to a rank that waits while it holds the GIL, or inside an update.
- If other hosts can take over, a network outage of over {GRACE_S:g} s may lose the unsaved steps. The limit
  is {HOST_GRACE_S:g} s if only one of the replica's hosts is cut off. A job's only replica outlasts
  a shorter freeze, except in a start or step 1.
- After a whole job on nodes is killed, a launch with an edited script or other settings waits as for a
  replica that exits without the store's knowledge.
- Where a shard of an iterable dataset ends, a step waits for a few storage calls, each for at most \
{STORAGE_CALL_S:g} s.
- A hang is *outside the measured steps* if it comes during a start or its first step, after the loop, or in a
  handler. So is one in the retry after a hang, or at a [line where stalls recur](operate.md#waits-and-hangs).
  Inside `job.pause()`, only a freeze is ended.
- An exit *blocks* if it waits in `torch.distributed` or for threads that all wait for each other."""

TOLERANCES: Final = f"""\
- Once its recovery begins, a replica trains again within its script's start, {WARM_UP_STEPS} warm-up steps,
  three saves, four transfers of the state, and {CATCH_UP_STEPS} steps with their replays.
- Survivors also wait for slow replays, for a fetch that outlasts `catch_up.window`, and for one step if they
  take over the missing samples, as any job does where its data ends.
- While the storage is down or slow, a step may wait for {SHARD_END_CALLS} calls for each shard that ends in
  it. A shard with a short last batch ends in the step that reads it, or in the next.
- A silent replica that wakes before it is left out may finish its step, which adds at most one step.
- A second fault that ends the round during a silent one adds {SECOND_FAULT_S:g} s to the stall.
- Costs add up until all replicas have trained a step together. A replica that fails again by then, or within
  {STABLE_S:g} s, gets a backoff of up to {LONGEST_BACKOFF_S:g} s. It may be given up after {RETRIES} failures
  that the job has not got past, and a start after {GIVE_UP_S:g} s without hosts or a store.
- Each further hang outside the measured steps doubles the bound. A job's stalls after its first
  {WAIT_RESTARTS} count as such, and so does a freeze in a pause.
- Without `fthsdp launch`, nothing ends a freeze, only torchrun ends a start that has lost a rank, and a wait
  with the GIL at one of several ranks may lose the unsaved steps.
- Seconds with a star also grow in proportion to a raised `timeouts.chunk` or `timeouts.round`.
- A store that has died stays down while the launcher is.
- A step's all-reduce and commit may take {STEP_SLACK_S:g} s, and {FTAR_POLLS_S:g} s more with simulated FTAR.
  The store's syncs, some of which are drawn to take 80 ms, come on top.
  Clients reconnect to the store within {RECONNECT_S:g} s. A job ends within three saves and {END_S:g} s.
- The reported goodput is true to {100 * GOODPUT_ERROR:g} points and one step, and to {UNCOUNTED_S:g} s for
  each launcher that was killed. It can be too low after the launcher was frozen. It begins with the first
  launcher that starts the job. If half of a launch's steps wait for the script or for a reconnection, that
  wait may count as training."""


def as_markdown() -> str:
    """Return the table for the manual."""

    def cell(seconds: float, durations: int, cost: Cost) -> str:
        fixed = f"{seconds:g} s" + ("\\*" if cost.is_silent else "")
        return ("", "D + ", "2 D + ")[durations] + fixed

    lines = ["| fault | survivors stall | recovery begins | lost steps when alone |", "|---|--:|--:|---|"]
    for cost in TABLE:
        wait = cell(cost.wait_s, cost.waits, cost)
        if cost.alone_s != cost.wait_s:
            wait += f"; alone {cell(cost.alone_s, cost.waits, cost)}"
        cells = cost.fault, cell(cost.stall_s, cost.stalls, cost), wait, cost.loss.value
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, "", NOTES])
