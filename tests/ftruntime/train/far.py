"""Runs a training script on the GPU code path without a GPU: ``python -m tests.ftruntime.train.far SCRIPT
ARGUMENTS``.

The host's memory counts as a device's, with streams and events that are always through. So all of
``OnDevice`` runs, and whatever the runtime does otherwise where it cannot look into gradients and states.
"""

import contextlib
import runpy
import sys

import torch

from ftruntime.system.memory import Pool
from ftruntime.train.model import accelerator
from ftruntime.train.state import trainee


class Event:
    """All that was asked of the device before it is done."""

    def wait(self, stream=None):
        pass

    synchronize = wait

    def query(self):
        return True


class Stream(contextlib.nullcontext):
    """Does at once what it is asked for."""

    def __init__(self, device=None, priority=0):
        super().__init__()

    def wait_event(self, event):
        assert isinstance(event, Event)

    def record_event(self):
        return Event()

    def synchronize(self):
        pass


def pretend():
    """From now on models are on a device."""
    torch.Stream = torch.accelerator.current_stream = Stream
    torch.accelerator.set_device_index = torch.accelerator.set_stream = lambda given: None
    torch.accelerator.empty_cache = lambda: None
    accelerator.pinned = Pool()._fresh
    trainee.place_of = accelerator.OnDevice


if __name__ == "__main__":
    pretend()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
