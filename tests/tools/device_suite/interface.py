"""The interface of an emulated device, which the suite tests.

A method that takes time gets the virtual time ``now``, and returns the time at which it finishes, or infinity
if it never does.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from emulator.virtual.devices.corpus import Corpus
from emulator.virtual.devices.fingerprint import Launched
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.seams import Ranges


class Exchange(Protocol):
    """The ring buffers of one round at one rank. Chunks are numbered as in ``protocol.geometry``; their
    content is opaque to the caller."""

    def produce(self, number: int) -> Any:
        """Return this rank's contribution to chunk ``number``, which it sends in ring step 0."""

    def take(self, number: int, data: Any) -> Any:
        """Consume received chunk ``number``, in order. Returns the data to forward, if any."""

    def finished(self, index: int) -> Any:
        """Return fully summed chunk ``index``, counted in the order in which chunks finish."""


class HeldRound(Protocol):
    """Buffers the summed gradients of one round at a rank that is catching up."""

    def store(self, index: int, data: Any) -> None:
        """Keep summed chunk ``index``, counted in the order in which the forwarding rank finishes chunks."""


class Device(Protocol):
    """The interface to one emulated rank's GPU and its share of host memory. If an allocation fails, the
    method raises the device's out-of-memory error and changes nothing."""

    step: Step
    lineage: Lineage

    def digest(self) -> int:
        """Return a 64-bit hash of the state, which is equal exactly when the states are."""

    def can_reuse(self, ranges: Ranges) -> bool:
        """Return whether gradients of the sample ``ranges``, computed on the current state, are still
        kept."""

    def launch(self, ranges: Ranges, corpus: Corpus, reuse: bool, now: float) -> Launched:
        """Allocate memory, and start the forward and backward pass on the samples in ``ranges``."""

    def computed(self) -> None:
        """Free the activations, now that the last bucket is complete."""

    def abort(self, now: float) -> None:
        """Stop the forward and backward pass that ``launch`` has started."""

    def exchange(
        self, round: Round, geometry: Geometry, index: int, tapped: bool = False, zeros: bool = False
    ) -> Exchange:
        """Allocate and return the buffers with which ring member ``index`` sums ``round``."""

    def hold(self, round: Round, geometry: Geometry, index: int) -> HeldRound:
        """Allocate and return the buffer in which a learner gets the sums from ring member ``index``."""

    def measure(self, round: Round) -> tuple[float, ...]:
        """Return the statistics, such as the summed gradient's squared norm, that the rank sends with its
        vote on whether to commit ``round``."""

    def apply(
        self,
        round: Round,
        lineage_after: Lineage,
        divisor: int,
        lr_factor: float,
        scalars: Sequence[float],
        now: float,
    ) -> float:
        """Run the optimizer step on the summed gradients of ``round``, and return its end time."""

    def drop(self, round: Round) -> None:
        """Free the buffer of ``round``, if there is one."""

    def freeze(self, lineage: Lineage, now: float) -> float:
        """Allocate host memory and copy the state there. Returns the time at which the copy is complete."""

    def release(self, lineage: Lineage) -> None:
        """Free the host copy of the state ``lineage`` that ``freeze`` made, if there is one."""

    def range_data(self, lineage: Lineage, index: int) -> Any:
        """Return piece ``index`` of the state's host copy (``freeze``) with its checksum, or None if the copy
        does not exist."""

    def intact(self, index: int, data: Any) -> bool:
        """Return whether a piece of state received from a donor matches its checksum."""

    def stage(self, lineage: Lineage, index: int, data: Any) -> None:
        """Allocate memory for a range of a fetched state that has arrived, and keep it for ``install``."""

    def unstage(self, lineage: Lineage) -> None:
        """Free any fetched or restored data of the state ``lineage`` that is waiting for ``install``."""

    def restore(self, lineage: Lineage, state: Any, now: float) -> float:
        """Allocate memory for a whole ``state`` from a checkpoint, and keep it for ``install``."""

    def install(self, step: Step, lineage: Lineage, now: float) -> float:
        """Replace the training state with the one that was fetched from donors or read from a checkpoint."""

    def snapshot(self) -> Any:
        """Return the current state, to be written to a checkpoint."""
