"""Tests optimizer state offloaded to the host: it gives the same bits, and each bucket's state arrives in
time."""

import types

import pytest
import torch

from ftruntime.train.model import bucket_groups as groups_file
from ftruntime.train.model import copy_lanes as lanes
from ftruntime.train.state import trainee as trainee_file
from ftruntime.train.state.offload import Offload

from .streams import Stream, Streams
from .test_trainee import make, norm_of, plan, state_of, sums_of


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(groups_file, "PLAIN_BYTES", 16)  # one for each parameter


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.RMSprop])
def test_offloading_gives_the_same_bits_as_no_offloading(optimizer):
    one, other = make(optimizer, max_norm=0.5), make(optimizer, max_norm=0.5, offload=True)
    assert len(one.groups) == 4
    for step in range(4):
        sums = sums_of(one, step)
        if step != 2:  # held rounds are applied without a backward pass of one's own
            other.gradients_are_there()
        for trainee in (one, other):
            trainee.apply(sums, plan(), norm_of(sums))
        assert state_of(one) == state_of(other)


def test_prefetched_optimizer_state_is_discarded_when_another_state_is_installed():
    one, other = make(), make(offload=True)
    for step in range(2):
        sums = sums_of(one, step)
        one.apply(sums, plan(), norm_of(sums))
    other.gradients_are_there()
    for view, wanted in zip(other.state(), one.state(), strict=True):
        view[:] = wanted
    other.installed()
    sums = sums_of(one, 2)
    for trainee in (one, other):
        trainee.apply(sums, plan(), norm_of(sums))
    assert state_of(one) == state_of(other)


class Slow:
    """A lane that carries a copy out no sooner than somebody waits for it."""

    def __init__(self):
        self.queue = []

    def home(self, tensor):
        return tensor

    def copy(self, pairs):
        waiting = [pairs]
        self.queue.append(waiting)

        def arrive():
            for target, source in waiting.pop() if waiting else ():
                target.copy_(source)

        return types.SimpleNamespace(before_next=arrive, wait=arrive)


def test_the_first_bucket_is_prefetched_before_the_update_and_the_next_during_it(monkeypatch):
    trainee, lane = make(), Slow()
    buckets = [[piece.param for piece in group.pieces] for group in trainee.groups]
    homes = trainee.content.optimizer.move_to_host(lane.home)
    offload, steps = Offload(trainee.optimizer, buckets, lane, homes), []
    offload.prefetch()
    assert len(lane.queue) == 1, "nobody has asked for a step yet"
    for param in trainee.params:
        param.grad = torch.ones_like(param)
    step = trainee.optimizer.step
    monkeypatch.setattr(trainee.optimizer, "step", lambda: (steps.append(len(lane.queue)), step()))
    offload.step()
    assert steps == [2, 4, 6, 7], "each bucket is computed while the next is on its way"
    assert any(lane.queue), "the step waits for none that goes home"
    offload.settle()
    assert len(lane.queue) == 8 and not any(lane.queue)


# -- on streams ------------------------------------------------------------------------------------


@pytest.fixture
def streams(monkeypatch):
    """Trainees that offload have a stream for it, as on a GPU."""
    with Streams() as watched:
        lane = lanes.StreamCopyQueue(Stream(watched), lambda: watched.stream, pin=False)
        monkeypatch.setattr(trainee_file, "copy_queue_of", lambda device: lane)
        yield watched


def train(steps):
    """(a trainee without, one with its state elsewhere), after the same ``steps``."""
    one, other = make(), make(offload=True)
    for step in range(steps):
        sums = sums_of(one, step)
        other.gradients_are_there()
        for each in (one, other):
            each.apply(sums, plan(), norm_of(sums))
    return one, other


def test_offloading_on_a_side_stream_gives_the_same_bits_and_no_race(streams):
    one, other = train(3)
    assert state_of(one) == state_of(other)
    assert not streams.races, streams.races[0]


def test_an_update_does_not_wait_for_the_copy_back_but_reading_the_state_does(streams):
    _, other = train(1)
    streams.host_reads(other.tensors[-1])
    assert len(streams.races) == 1, "it is still on its way"
    other.state()
    streams.host_reads(other.tensors[-1])
    assert len(streams.races) == 1


@pytest.mark.parametrize(
    "waits", [(Stream, "wait_event"), (lanes._OnStream, "before_next")], ids=["the lane", "who computes"]
)
def test_offloading_has_races_if_its_waits_are_removed(streams, monkeypatch, waits):
    """So the tests above would see one."""
    monkeypatch.setattr(*waits, lambda *_: None)
    train(2)
    assert streams.races
