"""How often a start, a resume and a step read, write and copy a state, and by which hash it is named."""

import hashlib
import shutil
import weakref
from collections import Counter

import numpy as np
import psutil
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from fthsdp import Trainer
from ftruntime.checkpoints.catalogue import damage
from ftruntime.driver.ring_bytes import square_norm
from ftruntime.system import memory
from ftruntime.train import configure
from ftruntime.train.checkpoints import linking
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.state import optimizer_trial
from ftruntime.train.state.optimizers import Optimizers
from ftruntime.train.state.trainee import TorchTrainee
from tests.processes import Processes

WIDTH = 700
STATE_BYTES = 12 * WIDTH**2


def trainer(lr=1e-3, constant=1.0, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, WIDTH)
    model.register_buffer("constant", torch.tensor(constant), persistent=False)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    return Trainer(model, optimizer, DataLoader(torch.randn(32, WIDTH), 2), **options), model


def train(job, model, until):
    for step in job.steps(until):
        for x in step:
            step.backward(model(x).square().mean())


@pytest.fixture
def copies(monkeypatch):
    """The sizes of the blocks of host memory that are allocated for whole states."""
    sizes = []
    mapped = memory.mapped
    monkeypatch.setattr(memory, "mapped", lambda n: sizes.extend([n] * (n >= STATE_BYTES)) or mapped(n))
    return sizes


def states_moved():
    counters = psutil.Process().io_counters()
    return np.array([counters.read_chars, counters.write_chars]) / STATE_BYTES


@pytest.mark.parametrize(
    ("change", "has_links", "written"),
    [({}, True, 0), ({"lr": 0.5}, True, 1), ({"constant": 2.0}, True, 1), ({}, False, 1)],
    ids=["same", "rate", "buffer", "no hard links"],
)
def test_a_branch_reads_once_and_writes_only_another_state(
    tmp_path, monkeypatch, copies, change, has_links, written
):
    # A Trainer reads the script's own modules, which here are tests.
    monkeypatch.setattr("ftruntime.train.membership.sources._imported", list)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path / "first"))
    train(*trainer(), 2)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("first/*/step-2-*"))))
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path / "second"))
    if not has_links:
        link = linking.os.link  # fails in the middle, after the file of tensors
        monkeypatch.setattr("os.link", lambda old, new: link("" if old.name == ".metadata" else old, new))
    copies.clear()
    before = states_moved()
    job, model = trainer(**change, save_last=False)
    state = b"".join(job.trainee.state())
    train(job, model, 3)
    assert (states_moved() - before).round().tolist() == [1, written]
    assert len(copies) == 1

    assert not damage(next(tmp_path.glob("first/*/step-2-*")))
    shutil.rmtree(tmp_path / "first")
    (initial,) = tmp_path.glob("second/*/initial*")
    assert not damage(initial)
    shelf = TorchShelf(initial.parent, job.trainee, 0, 1, "0-0")
    assert shelf.read(initial.name, len(state)).tobytes() == state


def test_pauses_use_the_reserved_block(copies):
    job, model = trainer()
    for step in job.steps(3):
        if step.due(every=1):
            with job.pause():
                assert job.trainee.place.pool.used >= STATE_BYTES
        for x in step:
            step.backward(model(x).square().mean())
    assert len(copies) == 1


def test_a_step_writes_a_gradient_once_into_its_bucket_and_once_back():
    elements = Counter()  # a pass may go piece by piece

    class Counting(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            first = next(iter(torch.utils._pytree.tree_leaves(args[:1])[::-1]), None)
            if function._schema.is_mutable and torch.is_tensor(first) and first.numel() > WIDTH:
                elements[function.overloadpacket.__name__] += first.numel()
            return function(*args, **(kwargs or {}))

    job, model = trainer()
    with Counting():
        for step in job.steps(3):
            elements.clear()
            for x in step:
                step.backward(model(x).square().mean())
    assert elements == {"mul": WIDTH**2, "div": WIDTH**2}


class Allocations(TorchDispatchMode):
    """Counts the matrices that ``function`` makes, and the most of them that are alive at once."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.made = []
        self.most = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if function.overloadpacket is self.function and result.shape == (8, 8):
            self.made.append(weakref.ref(result.untyped_storage()))
            self.most = max(self.most, sum(one() is not None for one in self.made))
        return result


def six_layers(kind=torch.optim.AdamW, has_state=False, has_hook=False, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8, bias=False) for _ in range(6)))
    groups = [{"params": model[first::2].parameters()} for first in (1, 0)]
    optimizer = kind(groups, lr=0.1, weight_decay=0.1, **options)
    model[:2](torch.ones(8)).sum().backward()
    if has_state:
        optimizer.step()

    def set_moments(update):
        moments = {name: torch.ones(8, 8) for name in ("exp_avg", "exp_avg_sq")}
        optimizer.state[model[0].weight] = {"step": torch.tensor(5.0), **moments}

    hook = set_moments if has_hook else None
    return Trainer(model, optimizer, DataLoader(torch.randn(32, 8), 2), before_update=hook), model


def test_the_trial_step_copies_one_part_of_the_parameters_at_a_time(monkeypatch):
    monkeypatch.setattr(optimizer_trial, "PART_BYTES", 2 * 256)
    with Allocations(torch.ops.aten.clone) as clones:
        job, model = six_layers()
    train(job, model, 1)
    assert (len(clones.made), clones.most) == (6, 2)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_the_trial_step_leaves_a_frozen_weight_that_has_a_gradient(kind):
    model = torch.nn.Linear(8, 8)
    model(torch.ones(8)).sum().backward()
    before = model.bias.requires_grad_(False).clone()
    train(Trainer(model, kind(model.parameters(), lr=0.1), DataLoader(torch.randn(32, 8), 2)), model, 1)
    assert torch.equal(model.bias, before)


@pytest.mark.parametrize("is_being_saved", [False, True])
def test_a_first_start_allocates_the_moments_once(monkeypatch, is_being_saved):
    if is_being_saved:
        monkeypatch.setattr(TorchTrainee, "apply", lambda *given: TorchTrainee.apply_in_turn(*given, bool))
    with Allocations(torch.ops.aten.zeros_like) as zeros:
        train(*six_layers(), 2)
    assert len(zeros.made) == 2 * 6 + 1, "and one gradient for the trial step"


@pytest.mark.parametrize(
    "options",
    [
        {"fused": True},
        {"foreach": True, "amsgrad": True},
        {"kind": torch.optim.Adam, "has_state": True},
        {"has_hook": True},
    ],
    ids=["fused", "amsgrad", "with a state", "a hook makes the state"],
)
def test_reusing_memory_changes_no_byte_of_any_state(monkeypatch, options):
    def states():
        job, model = six_layers(**options)
        for step in job.steps(3):
            yield b"".join(job.trainee.state())
            for x in step:
                step.backward(model[: 3 + step.number](x).square().mean())  # some begin late, one never
        yield b"".join(job.trainee.state())

    monkeypatch.setattr(optimizer_trial, "PART_BYTES", 256)
    found = list(states())
    monkeypatch.setattr(Optimizers, "is_adam_on_cpu", False)
    assert found == list(states())


def test_only_the_gradient_at_the_top_of_the_heap_outlives_its_step():
    job, model = six_layers()
    earlier = {}
    for step in job.steps(3):
        assert [address for address, one in earlier.items() if one() is not None] == sorted(earlier)[-1:]
        for x in step:
            step.backward(model(x).square().mean())
        earlier = {p.grad.data_ptr(): weakref.ref(p.grad.untyped_storage()) for p in model.parameters()}


@pytest.mark.parametrize("count", [2**20 + 999, *range(2**16 + 1, 2**20, 77_773)])
def test_the_norm_has_the_bits_of_earlier_releases(count):
    values = np.random.default_rng(0).standard_normal(count, np.float32)
    expected = sum(float((part * part).sum()) for part in np.split(values.astype(float), [2**20]))
    assert square_norm([values.view(np.uint8)], "float32") == expected


@pytest.mark.parametrize("width", [8, WIDTH])
def test_only_a_large_state_has_a_new_name_and_each_byte_counts(monkeypatch, width):
    model = torch.nn.Linear(width, width)
    trainee = TorchTrainee(model, torch.optim.AdamW(model.parameters()))
    monkeypatch.setattr(configure.dist, "is_initialized", lambda: False)
    earlier = hashlib.blake2b(b"".join(trainee.state()), digest_size=16).hexdigest()
    assert configure.state_digest(trainee, fast=False) == earlier
    digest = configure.state_digest(trainee)
    assert (digest == earlier) == (width == 8)
    trainee.state()[0][17] ^= 1
    assert configure.state_digest(trainee) != digest


UPGRADED = """
import os, sys, time, torch
from fthsdp import Trainer
from ftruntime.train import configure

if is_old := os.environ["FTHSDP_LIFE"] == "0":
    configure.BLAKE_BYTES = 1 << 40
torch.manual_seed(0)
model = torch.nn.Linear(700, 700)
data = torch.utils.data.DataLoader(torch.randn(64, 700))
job = Trainer(model, torch.optim.AdamW(model.parameters()), data, save_every=2)
for step in job.steps(until=5):
    if step.number == 3 and is_old:
        while not job._process.head.checkpoints:
            time.sleep(0.05)
        os.kill(os.getpid(), 9)
    if step.number == 3 and not is_old:
        print("goes on with", job.trainee.place.pool.most // job.driver.device.state.size_bytes, "copies")
    for x in step:
        step.backward(model(x).square().mean())
"""


@pytest.mark.slow
def test_a_restart_joins_a_job_that_blake2b_has_named(tmp_path):
    (tmp_path / "train.py").write_text(UPGRADED)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas", 1, "--rest", 0, "--", "train.py")
        assert job.statuses() == [0], job.output
        assert "goes on with 1 copies" in job.output
