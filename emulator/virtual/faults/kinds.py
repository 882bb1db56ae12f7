"""Maps each kind of fault to the function that injects it into an emulated job."""

from . import devices, network, operation, processes, store, transfer
from .injector import Effects

ON_RANKS: Effects = {**processes.EFFECTS, **devices.EFFECTS, **network.EFFECTS, **transfer.EFFECTS}
ON_THE_HUB: Effects = {**store.EFFECTS, **operation.EFFECTS}  # happen where the store and the launchers are
