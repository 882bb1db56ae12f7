"""Says in words what a fault of a dry run has done, and when."""

from typing import Final

from faultinject import AnyFault, JobShape, kind_of
from faultinject.run_faults import DONOR_POINTS, FETCH_POINTS, RESTORE_POINTS, SAVE_POINTS, START_POINTS
from ftruntime.protocol.description import some

# ``who`` is the rank or the replica that the fault names.
WHAT: Final = {
    "crash": "{who} crashes",
    "hang": "{who} hangs",
    "hang_at_start": "{who} crashes, and its next start will hang,",
    "pause": "{who} freezes",
    "zombie": "{who} freezes, to wake up after it is replaced,",
    "slow": "{who} slows down",
    "node_lost": "{replicas} loses the node of rank {rank}",
    "gpu_lost": "{who} loses its GPU",
    "uncorrectable_ecc": "{who} gets an ECC error",
    "out_of_memory": "{who} runs out of GPU memory",
    "nan_gradient": "{who} gets a NaN gradient",
    "inf_gradient": "{who} gets an infinite gradient",
    "corrupt_gradient": "a bit flips in the gradient of {who}",
    "corrupt_parameter": "a bit flips in the parameters of {who}",
    "corrupt_optimizer": "a bit flips in the optimizer state of {who}",
    "corrupt_range": "a bit flips in the next state transfer of {who}",
    "clock_jump": "the clock of {who} jumps",
    "clock_skew": "the clock of {who} drifts",
    "loader_stuck": "the data loader of {who} blocks",
    "loader_slow": "the data loader of {who} slows down",
    "loader_killed": "the data loader of {who} is killed",
    "donor_lost": "{who} is set to lose the source of its next state transfer",
    "donor_slow": "state transfers from {who} slow down",
    "launcher_delay": "the next restart of {who} is delayed",
    "launcher_twice": "the next restart of {who} is doubled",
    "launcher_early": "{who} is started a second time",
    "other_program": "{who} restarts with another program",
    "partition": "the network is partitioned",
    "link_flap": "network links go down",
    "message_loss": "the network loses messages",
    "message_delay": "the network delays messages",
    "message_reorder": "the network reorders messages",
    "message_duplicate": "the network duplicates messages",
    "bandwidth_loss": "the network loses bandwidth",
    "store_away": "the coordination store is unreachable",
    "store_restart": "the coordination store restarts",
    "store_slow": "the coordination store slows down",
    "store_lost_answer": "answers of the coordination store get lost",
    "store_leader_change": "the coordination store elects a new leader",
    "all_replicas_crash": "all replicas crash",
    "all_replicas_raise": "the script raises an exception in all replicas",
    "job_killed": "the whole job is killed",
    "launcher_killed": "the launcher is killed",
    "notice": "the job is preempted with SIGTERM",
    "disk_full": "the disk of {who} is full",
    "disk_slow": "the disk slows down",
}
WHEN: Final = {
    **dict.fromkeys(START_POINTS, "during a start"),
    **dict.fromkeys(SAVE_POINTS, "during a checkpoint"),
    **dict.fromkeys((*FETCH_POINTS, *DONOR_POINTS), "during a state transfer"),
    **dict.fromkeys(RESTORE_POINTS, "while a checkpoint is loaded"),
    "compute.launch": "before the forward pass",
    "compute.bucket": "in the backward pass",
    "ring.ack": "during the all-reduce",
    "round.reduced": "after the all-reduce",
    "round.measured": "before the commit",
    "leader.voted": "during the commit",
    "store.commit": "during the commit",
    "apply.begin": "before the optimizer step",
    "apply.done": "after the optimizer step",
}


def in_words(fault: AnyFault, shape: JobShape, rank: int, point: str) -> str:
    """Describe ``fault``, which has begun at ``point`` in that ``rank`` of a replica."""
    hit = sorted(fault.target().replicas(shape))
    replicas = f"replica {some(list(map(str, hit)))}" if hit else "every replica"
    target = fault.target().name
    if target in ("host", "rack"):
        who = f"the {target} of rank {rank} in {replicas}"
    else:
        who = f"rank {rank} of {replicas}" if target == "rank" else replicas
    what = WHAT[kind_of(fault)].format(who=who, replicas=replicas, rank=rank)
    lasts = f" for {seconds:.3g} s" if (seconds := getattr(fault, "duration", 0)) else ""
    return f"{what}{lasts} {WHEN.get(point, f'at the fault point {point}')}"
