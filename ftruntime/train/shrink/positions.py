"""Lets one process run several positions after its replica has lost GPUs. Each position's driver sees only
its own part of the process's training state."""

from collections.abc import Sequence
from typing import Any

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.plan import Plan
from ftruntime.train.state.norms import SquareNorm
from ftruntime.train.state.trainee import TorchTrainee

from .equivalence import digest_of
from .masters import parameters_of_views, unsharded_views
from .model_link import ModelLink


class JointTrainee:
    """Applies an update, or installs a fetched state, once for all positions of a process. It acts when the
    last position has asked; ``JointWorker`` makes the positions ask one after another."""

    def __init__(self, trainee: TorchTrainee, link: ModelLink) -> None:
        self.trainee = trainee
        self.masters = link.masters
        self._link = link
        self._sums: dict[int, Sequence[Any]] = {}
        self._installed: list[bytes] = []

    def apply(self, position: int, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        """Record one position's summed gradients, and run the update once all of this process's positions
        have theirs. The summed loss and metrics are equal at all positions, so the last one's are used."""
        self._sums[position] = sums
        count = len(self.masters.buckets[position])
        if len(self._sums) == len(self.masters.positions):
            gradients = [block for at in self.masters.positions for block in self._sums.pop(at)[:count]]
            self.trainee.apply([*gradients, *sums[count:]], plan, scalars)
            self._link.masters_changed(frozen_too=False)

    def installed(self) -> None:
        """Record that a position has loaded its state; once all have, reload the optimizer and other objects.
        Raises ConfigError if they loaded different values into the buffers and ``state=`` that they share."""
        self._installed.append(digest_of(self.trainee.place, unsharded_views(self.trainee)))
        if len(self._installed) == len(self.masters.positions):
            if len(set(self._installed)) > 1:
                raise ConfigError("ranks have different buffers or state=: make them equal at all ranks")
            self._installed.clear()
            self.trainee.installed()
            self._link.masters_changed(frozen_too=True)


class PositionTrainee:
    """Exposes to a driver only the training state of ``position``, in a process that runs several
    positions."""

    dtype = TorchTrainee.dtype

    def __init__(self, joint: JointTrainee, position: int) -> None:
        self._joint = joint
        self._trainee = joint.trainee
        self._position = position
        masters = joint.masters
        self._foreign = {
            view
            for view, param in enumerate(parameters_of_views(joint.trainee))
            if param is not None and masters.slots[param].position != position
        }
        self.square_norm = SquareNorm(masters.buckets[position], joint.trainee.place, masters)

    def _own[T](self, by_view: Sequence[T]) -> list[T]:
        return [item for view, item in enumerate(by_view) if view not in self._foreign]

    def state(self) -> list[Any]:
        return self._own(self._trainee.state())

    def names(self) -> list[str]:
        return self._own(self._trainee.names())

    def compared(self) -> list[tuple[str, Any]]:
        return self._own(self._trainee.compared())

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        self._joint.apply(self._position, sums, plan, scalars)

    def installed(self) -> None:
        self._joint.installed()

    def warm_up(self) -> None:
        self._trainee.warm_up()
