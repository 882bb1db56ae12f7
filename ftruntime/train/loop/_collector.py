"""Defines how the loop's body reaches the object that collects its gradients.

A ``Job`` gets them from ``step.submit`` (``submitted``), and a ``Trainer`` from autograd (``gradients``).
"""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from torch import Tensor

from ftruntime.driver import Work
from ftruntime.protocol.errors import ConfigError

from ._buckets import JobBuckets
from ._gradient_checks import StepChecks
from .loss_scale import Number

LocalWatcher: TypeAlias = Callable[[Tensor, Tensor, Number], None]


@dataclass
class Outcome:
    """What is still needed of a run of the body when its buckets are released.

    is_stale:     whether it has sent a bucket too early, so that its round is withdrawn
    must_repeat:  whether its gradients are of no use, so that the body runs again
    used:         the names of the parameters that have got a gradient at this rank
    """

    checks: StepChecks
    is_stale: bool = False
    must_repeat: bool = False
    used: frozenset[str] = frozenset()


class Collector:
    """Fills ``job_buckets``. Call ``begin`` before a step's body, and ``end_body`` and ``complete`` after it.

    The methods that are not abstract concern only one of the two collectors.

    buckets:  how many buckets hold gradients
    outcome:  that of the body's latest run
    """

    def __init__(self, job_buckets: JobBuckets) -> None:
        self.job_buckets = job_buckets
        self.losses = job_buckets.losses
        self.buckets = job_buckets.count
        self.outcome = Outcome(StepChecks(False, job_buckets.place.on_cpu))

    @property
    def must_repeat(self) -> bool:
        return self.outcome.must_repeat

    @property
    def is_stale(self) -> bool:
        return self.outcome.is_stale

    @abstractmethod
    def begin(self, work: Work) -> None:
        """Drop all earlier gradients, and collect the next ones for ``work``."""

    @abstractmethod
    def complete(self) -> None:
        """Send the buckets that are left, and release them all. Raises ConfigError."""

    # -- gradients that a framework submits ----------------------------------------------------

    def submit(self, gradients: Mapping[str, Tensor | None], scale: Number) -> None:
        """Copy the shards' ``gradients``, times ``scale``, into the buckets. See ``Step.submit``."""
        raise ConfigError("step.submit is for a Job: the Trainer collects the gradients of step.backward")

    @property
    def can_withdraw(self) -> bool:
        return False

    def withdraw(self) -> None:
        """Take back the gradients that were submitted in this step. All must then be submitted again."""

    # -- gradients from autograd ---------------------------------------------------------------

    def backward(
        self,
        loss: Tensor,
        weight: Number,
        accumulation: int,
        *,
        first: bool,
        last: bool,
        name: str | None = None,
        retain_graph: bool = False,
    ) -> None:
        """Run the backward pass of ``loss``, a mean over ``weight`` items, scaled as in an ordinary loop.

        first:  whether this is the first loss of its microbatch
        last:   whether this is the step's last microbatch. ``param.grad`` then becomes the weighted mean
        """
        raise ConfigError("step.backward is for a Trainer: run backward, then step.record and step.submit")

    @property
    def in_backward(self) -> bool:
        """Whether ``backward`` is running, as opposed to a pass that the script has started itself."""
        return False

    @property
    def has_per_rank_scale(self) -> bool:
        """Whether this step scales its losses without regard to the weights of other ranks."""
        return False

    def so_far(self) -> list[tuple[Tensor, Tensor, Number]] | None:
        """Return the gradients that this rank has accumulated in the step, as (parameter, flat gradient,
        scale), or None if they are not available yet. All ranks must call it.

        Multiplying each gradient by its scale and summing over all ranks gives the sum that the buckets would
        hold if the step ended now.
        """
        return None

    def watch_local(self, seen: LocalWatcher | None) -> None:
        """From the next step on, have ``seen`` get each parameter with this rank's gradient and its factor,
        before the ranks reduce it."""

    def set_last(self, last: bool) -> None:
        """Say whether the next backward pass is the step's last, which sends each bucket when it is full."""

    def foresee(self, weights: Iterable[float]) -> None:
        """Take the weights that this rank's microbatches will have. All ranks must call it, or none."""

    def end_body(self) -> None:
        """Decide whether the body ``must_repeat``. All ranks must call it."""

    def narrow_buckets(self) -> frozenset[int]:
        """Return the buckets that may hold bfloat16. A framework's gradients may have any type."""
        return frozenset()

    def note_period(self, every: int, is_due: bool) -> None:
        """Note that the script does more in every ``every``-th step, and whether in this one."""

    def why_late(self) -> str:
        """Return why this step's buckets have not left during its backward pass, if that is known."""
        return ""

    def reshard(self) -> None:
        """Free gathered parameters, which would be stale after a change of the shards."""
