"""Says in plain words what each invariant of docs/guarantees.md promises."""

MEANINGS = {
    "agreement": "all ranks update, or none",
    "atomicity": "a replica's ranks are in sync",
    "single_lineage": "each step is committed once",
    "equality": "replicas are bitwise equal",
    "exactly_once": "each sample is trained once",
    "gradient": "the right gradients are summed",
    "convergence": "failed replicas train again",
    "progress": "a healthy job keeps training",
    "fencing": "replaced ranks change nothing",
    "blast_radius": "healthy replicas keep running",
    "durability": "no step is lost needlessly",
    "resources": "recoveries leak no memory",
    "constant_batch": "every step has the full batch",
    "shrinking": "smaller replicas get less work",
    "going_back": "rollbacks use the newest step",
    "same_program": "replicas compute alike",
    "whole_checkpoints": "saved checkpoints stay valid",
}
