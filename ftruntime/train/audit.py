"""Describes a rank's data and parameters for the journal of an audited job, which ``fthsdp check`` reads."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from ftruntime.driver import Work
from ftruntime.driver.handlers.event_journal import AuditFacts

from .feeds import Feed
from .feeds.content import fingerprint
from .feeds.iterated import IteratedFeed
from .model.bucket_groups import WRAPPERS
from .state.trainee import TorchTrainee


def audit_facts(feed: Feed, trainee: TorchTrainee, whole: bool) -> AuditFacts:
    """Return hashes of some samples, and each parameter's location in the gradient buckets, for an audit.

    The samples are read twice. One that differs the second time, for example through an augmentation with its
    own generator, proves nothing about the data's order and is left out. Parameters are listed only if the
    replica has all its GPUs (``whole``), because its buckets are different otherwise.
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


def describe_data(work: Work, feed: Feed) -> None:
    """Add hashes of the samples of ``work`` to it, for an audit. ``work.corpus_digest`` covers all of them.

    For iterable data, each sample also gets its own hash. The script splits such data itself, so only the
    content can show that a sample is trained once.
    """
    work.corpus_digest = feed.digest(work.ranges)
    if isinstance(feed, IteratedFeed) and work.plan is not None:
        work.sample_digests = [
            (shard, number, batch.epoch, _sample_digests(batch.content, batch.samples))
            for shard, number, batch in feed.numbered_batches(work.ranges)
        ]


def _sample_digests(content: Any, count: int) -> list[int]:
    """Hash each of the ``count`` samples of a batch, or the whole batch if it cannot be split into them."""
    samples = list(zip(*_columns(content, count), strict=True)) or [content]
    return [int(fingerprint(sample), 16) for sample in samples]


def _columns(content: Any, count: int) -> list[Any]:
    if isinstance(content, Mapping):
        return [column for key in sorted(content, key=str) for column in _columns(content[key], count)]
    if isinstance(content, torch.Tensor | np.ndarray):
        return [content] if content.shape[:1] == (count,) else []
    if not isinstance(content, list | tuple):
        return []
    if len(content) == count and all(isinstance(part, str | bytes) for part in content):
        return [content]
    return [column for part in content for column in _columns(part, count)]
