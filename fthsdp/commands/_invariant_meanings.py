"""Says in plain words what each invariant of docs/guarantees.md promises, for ``fthsdp check``."""

MEANINGS = {
    "agreement": "all ranks apply an update, or none does",
    "atomicity": "a replica's ranks are at the same step",
    "single_lineage": "each step is committed once",
    "equality": "replicas are bitwise equal",
    "exactly_once": "each sample is trained once",
    "gradient": "updates sum the right gradients",
    "convergence": "failed replicas train again",
    "progress": "a healthy job keeps training",
    "fencing": "a replaced process changes nothing",
    "blast_radius": "a fault restarts no other replica",
    "durability": "no step is lost while a replica holds it",
    "resources": "recoveries leak no memory",
    "constant_batch": "every step has the full batch",
    "shrinking": "a replica that lacks GPUs gets less work",
    "going_back": "a rollback takes the newest state",
    "same_program": "replicas compute alike",
    "whole_checkpoints": "a complete checkpoint stays valid",
}
