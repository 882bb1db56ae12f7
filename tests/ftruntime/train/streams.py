"""Simulated GPU streams, with torch's race detector watching the work that runs on them.

Work is done at once, on the processor. Whether it would be right on a GPU, where streams run side by side, is
worked out from the events alone: an access to memory that no event orders after an earlier one is a race.
"""

import itertools
import weakref

import torch
from torch.cuda import _sanitizer as sanitizer
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

HOST = 1 << 20  # streams from here on stand for looks of the host, each of which is a stream of its own


class Streams(TorchDispatchMode):
    """While entered, ``races`` has every race among the streams. Stream 0 computes."""

    def __init__(self):
        super().__init__()
        self.handler = sanitizer.EventHandler()
        self.numbers, self.looks = itertools.count(1), itertools.count(HOST)
        self.entered, self.races, self.known = [0], [], set()
        self.stream = Stream(self, 0)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        returned = func(*args, **(kwargs or {}))
        read, written = set(), set()
        for argument, value in sanitizer.zip_arguments(func._schema, args, kwargs or {}):
            alias = argument.alias_info
            into = written if alias is not None and alias.is_write else read
            if alias is None or alias.is_write:
                into.update(self._places(value))
        if all(returns.alias_info is None for returns in func._schema.returns):
            written.update(self._places(returned))
        self._access(self.entered[-1], read - written, written, str(func))
        return returned

    def _places(self, values):
        """Of the memory of tensors: whole blocks, since none is split here."""
        for tensor in pytree.tree_leaves(values):
            if isinstance(tensor, torch.Tensor) and tensor.numel():
                storage = tensor.untyped_storage()
                place = storage.data_ptr()
                if place not in self.known:
                    self.known.add(place)
                    weakref.finalize(storage, self._freed, place)
                yield place

    def _access(self, stream, read, written, name):
        names = {place: [name] for place in read | written}
        self.races += self.handler._handle_kernel_launch(stream, read, written, set(), name, names)

    def _freed(self, place):
        """Whatever gets this memory next may be written by the stream that computes."""
        self.known.discard(place)
        self._access(0, set(), {place}, "freed")
        self.handler._handle_memory_deallocation(place)

    def host_reads(self, tensor):
        """The host looks, without waiting for anything that it has not waited for."""
        look = next(self.looks)
        self.handler._handle_stream_creation(look)
        self._access(look, set(self._places(tensor)), set(), "the host reads")


class Stream:
    """As torch.Stream."""

    def __init__(self, streams, number=None):
        self.streams, self.number = streams, next(streams.numbers) if number is None else number
        streams.handler._handle_stream_creation(self.number)

    def record_event(self):
        return Event(self)

    def wait_event(self, event):
        self.streams.handler._handle_event_wait(event.number, self.number)

    def __enter__(self):
        self.streams.entered.append(self.number)

    def __exit__(self, *_):
        self.streams.entered.pop()


class Event:
    """As torch.Event, recorded on ``stream``."""

    def __init__(self, stream):
        self.handler, self.number = stream.streams.handler, next(stream.streams.numbers)
        self.handler._handle_event_creation(self.number)
        self.handler._handle_event_record(self.number, stream.number)

    def synchronize(self):
        self.handler._handle_event_synchronization(self.number)
