"""Buckets hold what plain torch computes, whichever parameters a step uses, and none changes once sent."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing._internal.distributed.fake_pg import FakeStore

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import OnHost
from ftruntime.protocol.errors import ConfigError
from ftruntime.train import replica_mesh
from ftruntime.train.loop._buckets import JobBuckets
from ftruntime.train.loop.gradients import Gradients
from ftruntime.train.model.bucket_groups import groups_of, local
from ftruntime.train.model.layout import ReplicaLayout

X = torch.arange(8.0).view(2, 4) / 8
EITHER = pytest.mark.parametrize("sharded", [False, True])


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 4)
        self.experts = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.norm, self.output = nn.LayerNorm(4), nn.Linear(4, 3)

    def forward(self, x, expert=0, repeats=1, head=True):
        x = self.first(x)
        for _ in range(repeats):
            x = self.second(x)
        x = self.norm(self.experts[expert](x))
        return self.output(x).square().sum() if head else x


class Rank:
    """A model with its ``Gradients``, beside a plain copy."""

    def __init__(self, sharded=True, frozen=(), tie=None, **options):
        self.model = model = Model()
        for name, param in model.named_parameters():
            param.requires_grad_(not name.startswith(frozen))
        self.plain = copy.deepcopy(model)
        mesh = replica_mesh()
        for part in (model.first, model.second, [model.norm, model.output], model) if sharded else ():
            fully_shard(part, mesh=mesh, **options)
        if tie:
            tie(model)
            tie(self.plain)
        self.groups = groups_of(model)
        self.gradients = Gradients(
            model, JobBuckets(self.groups, OnHost(), ReplicaLayout(model, None, 0, 1), None)
        )

    def step(self, body, tolerance=1e-5):
        """Checks the buckets as they were when sent. Returns how many were sent during ``body``."""
        blocks, sent = [torch.full((group.elements,), torch.nan) for group in self.groups], {}
        grads = [block.view(torch.uint8).numpy() for block in blocks]
        work = Work("", 0, (), 0, grads, lambda work, at, event: sent.setdefault(at, blocks[at].clone()))
        self.gradients.begin(work)
        with self.gradients.hook_fsdp():
            body(self.model)
        early = len(sent)
        self.gradients.complete()
        self.plain.zero_grad()
        body(self.plain)
        found = {p: sent[i][at : at + n] for i, group in enumerate(self.groups) for p, at, n in group.pieces}
        for param, plain in zip(self.model.parameters(), self.plain.parameters(), strict=True):
            if plain.requires_grad:
                expected = torch.zeros_like(plain) if plain.grad is None else plain.grad
                torch.testing.assert_close(
                    found.pop(param), expected.flatten(), atol=tolerance, rtol=tolerance
                )
        assert not found
        return early


@pytest.fixture(autouse=True)
def no_group_is_left():
    yield
    dist.destroy_process_group()


def once(model):
    model(X).backward()


def twice(model):
    once(model)
    once(model)


def shared_layer(model):
    model(X, repeats=2).backward()


def chunked_loss(model):
    hidden = model(X, head=False)
    chunks = [row.detach().requires_grad_() for row in hidden.split(1)]
    for chunk in chunks:
        model.output(chunk).square().sum().backward()
    hidden.backward(torch.cat([chunk.grad for chunk in chunks]))


@pytest.mark.parametrize(("body", "early"), [(once, 4), (shared_layer, 4), (chunked_loss, 4), (twice, 0)])
def test_buckets_are_sent_during_backward_once_it_is_known_when_they_are_full(body, early):
    rank = Rank()
    assert [rank.step(body), rank.step(body)] == [0, early]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_weight_that_is_tied_after_sharding_gets_the_gradients_of_both_uses(kept):
    def tie(model):
        model.experts[1 - kept].weight = model.experts[kept].weight

    rank = Rank(tie=tie)
    rank.step(lambda model: [model(X, expert=expert).backward() for expert in (0, 1)])
    rank.step(once)


def test_a_weight_that_is_tied_across_fsdp_groups_is_refused():
    with pytest.raises(ConfigError, match=r"first\.weight was tied after fully_shard and is in several"):
        Rank(tie=lambda model: setattr(model.second, "weight", model.first.weight))


def test_a_weight_that_is_tied_after_sharding_needs_even_shards():
    def tied(rows):
        model = nn.Sequential(nn.Embedding(rows, 4), nn.Linear(4, rows, bias=False))
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
        model[0].weight = model[1].weight
        return model

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    assert [group.elements for group in groups_of(tied(6))] == [12]
    with pytest.raises(ConfigError, match="has uneven shards"):
        groups_of(tied(5))


def test_a_second_backward_pass_is_refused_unless_the_first_was_marked_as_not_last():
    def announced(model):
        for last in (False, True):
            rank.gradients.set_last(last)
            once(model)

    rank = Rank()
    rank.step(once)
    assert rank.step(announced) == 4
    with pytest.raises(ConfigError, match=r"each batch of step\.batches"):
        rank.step(twice)


@EITHER
@pytest.mark.parametrize("frozen", [("second.weight",), ("first", "second"), ("norm", "experts.0")])
def test_frozen_parameters_are_in_no_bucket(sharded, frozen):
    Rank(sharded, frozen).step(once)


@EITHER
def test_unused_experts_and_layers_count_as_zeros(sharded):
    rank = Rank(sharded)
    rank.step(lambda model: model(X, expert=1, repeats=0).backward())
    rank.step(once)
    rank.step(lambda model: model(X, repeats=0).backward())


def test_an_unused_expert_works_with_gradients_accumulated_in_float32():
    def body(model):
        for last in (False, True):
            rank.model.set_requires_gradient_sync(last)
            once(model)

    rank = Rank(mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    rank.step(body, tolerance=0.2)


def test_gradients_that_fsdp_holds_back_are_refused():
    rank = Rank()
    rank.model.second.set_requires_gradient_sync(False)
    with pytest.raises(ConfigError, match=r"set_requires_gradient_sync\(True\)"):
        rank.step(once)


@EITHER
@pytest.mark.parametrize(
    ("name", "change"), [("first.bias", "thawed"), ("second.bias", "thawed"), ("norm.bias", "frozen")]
)
def test_a_change_of_requires_grad_is_refused_by_name(sharded, name, change):
    rank = Rank(sharded, frozen=("first", "second.bias"))
    rank.step(once)
    rank.model.get_parameter(name).requires_grad_(change == "thawed")
    with pytest.raises(ConfigError, match=f"parameter {name} was {change}"):
        rank.step(once)


def test_an_evaluation_leaves_no_stale_parameters():
    def body(model):
        once(model)
        with torch.no_grad():
            model(X)

    rank = Rank()
    params = [*rank.model.parameters(), *rank.plain.parameters()]
    rank.step(body)
    for param in params:
        local(param).mul_(2)
    rank.step(once)


def test_the_buffer_of_the_hook_lives_until_backward_has_ended(monkeypatch):
    """FSDP itself frees a bfloat16 buffer at once, while the hook's stream may still read it."""
    buffers, freed, reduced = [], [], Gradients._reduced

    def watched(self, bucket, flat):
        freed.extend(buffer.expired() for buffer in buffers)
        buffers.append(StorageWeakRef(flat.untyped_storage()))
        reduced(self, bucket, flat)

    monkeypatch.setattr(Gradients, "_reduced", watched)
    Rank(mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)).step(once, tolerance=0.2)
    assert freed == [False] * 6
    assert all(buffer.expired() for buffer in buffers)


@pytest.mark.skipif(torch.__version__ < "2.16", reason="FSDP follows grad_dtype from torch 2.16 on")
def test_gradients_that_fsdp_packs_by_type_reach_their_own_places():
    rank = Rank(sharded=False)
    rank.model.second.weight.grad_dtype = torch.float64
    fully_shard(rank.model, mesh=replica_mesh(), mp_policy=MixedPrecisionPolicy(torch.float32, torch.float32))
    rank.groups = groups_of(rank.model)
    rank.gradients = Gradients(
        rank.model, JobBuckets(rank.groups, OnHost(), ReplicaLayout(rank.model, None, 0, 1), None)
    )
    rank.step(once)
