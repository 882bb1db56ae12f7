"""Describes a rank's data and parameters for the journal of an audited job, which ``fthsdp check`` reads."""

from __future__ import annotations

from ftruntime.driver.handlers.event_journal import AuditFacts

from .feeds import Feed
from .model.bucket_groups import WRAPPERS
from .state.trainee import TorchTrainee


def audit_facts(feed: Feed, trainee: TorchTrainee, whole: bool) -> AuditFacts:
    """Probe the data, and list which parameter lies where in the gradient buckets.

    The data is probed twice. A sample that reads differently the second time, for example because it is
    augmented by a generator of its own, proves nothing about the order of the data and is left out. Only a
    ``whole`` replica names its parameters, because a shrunk one has other buckets.
    """
    first = feed.probe()
    second = feed.probe()
    samples = {name: digest for name, digest in first.items() if second.get(name) == digest}
    if not whole:
        return AuditFacts(samples, [], [])
    names = {param: WRAPPERS.sub("", name) for name, param in trainee.model.named_parameters()}
    gradients = [
        (names[piece.param], bucket, piece.start, piece.numel)
        for bucket, group in enumerate(trainee.groups)
        for piece in group.pieces
        if piece.param in names
    ]
    return AuditFacts(samples, gradients, trainee.names())
