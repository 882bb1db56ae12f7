"""Maps each kind of fault to the function with its name, which injects it into an emulated job."""

from types import ModuleType

from faultinject import KINDS

from . import devices, network, operation, processes, store, transfer
from .injector import Effects


def _effects(*modules: ModuleType) -> Effects:
    return {KINDS[name]: act for module in modules for name, act in vars(module).items() if name in KINDS}


ON_RANKS = _effects(processes, devices, network, transfer)
ON_THE_HUB = _effects(store, operation)  # happen where the store and the launchers are
