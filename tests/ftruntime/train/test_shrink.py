"""The parts of a shrunk replica, in one process. ``test_shrink_jobs.py`` has whole jobs."""

import contextlib
import random
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader

from examples.shrink import distributed, mesh_of, sequences, transformer
from ftruntime.driver import Work
from ftruntime.driver.joint_worker import JointWorker
from ftruntime.driver.worker import Order
from ftruntime.protocol.config import JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.system.formats import header
from ftruntime.train import Padded, Sharded, Trainer
from ftruntime.train.feeds import Share, feed_of
from ftruntime.train.membership.environment import environment
from ftruntime.train.model.boxes import Axis, Sharding, Split, shardings_of
from ftruntime.train.shrink import reshard, rules, whole_layout
from ftruntime.train.shrink.equivalence import check_gradients, named_parameters, typical_sizes
from ftruntime.train.shrink.hooks import watched

from .test_trainee import ENVIRONMENT


def drawn_side(draw, tensors):
    """A random layout on a mesh of two dimensions, and its shards as ``torch.chunk`` cuts them."""
    inner, outer = draw.randint(1, 4), draw.randint(1, 4)
    axes, ranks, shardings, shards = [Axis(1, inner), Axis(inner, outer)], range(inner * outer), [], {}
    for number, tensor in enumerate(tensors):
        used = draw.sample(axes, draw.randint(0, 2)) if tensor.ndim else []
        shardings.append(
            Sharding(tuple(tensor.shape), tuple(Split(a, draw.randrange(tensor.ndim)) for a in used))
        )
        for rank in ranks:
            shard = tensor
            for axis, dim in shardings[-1].splits:
                shard = [*shard.chunk(axis.size, dim), *[shard.narrow(dim, 0, 0)] * 4][axis.coordinate(rank)]
            shards[number, rank] = shard
    return reshard.Side(shardings, ranks, [0] * len(ranks)), shards


@pytest.mark.parametrize("seed", range(20))
def test_tensors_move_between_any_two_shardings(seed, monkeypatch):
    monkeypatch.setattr(reshard, "BATCH_ELEMENTS", 20)
    draw, generator = random.Random(seed), torch.Generator().manual_seed(seed)
    shapes = [[draw.randint(1, 9) for _ in range(draw.randint(0, 3))] for _ in range(8)]
    tensors = [
        torch.randn(s, generator=generator).to(draw.choice([torch.float32, torch.bfloat16])) for s in shapes
    ]
    (source, held), (target, expected) = drawn_side(draw, tensors), drawn_side(draw, tensors)
    filled = {key: torch.full_like(shard, torch.nan) for key, shard in expected.items()}
    move = reshard.Reshard(source, target, 1, torch.device("cpu"))
    move({n: t.dtype for n, t in enumerate(tensors)}, lambda *key: held[key], lambda *key: filled[key])
    torch.testing.assert_close(filled, expected, atol=0, rtol=0)


def test_a_rank_of_8184_needs_only_its_neighbours_shards():
    whole, shrunk = (
        Sharding((131072, 16384), (Split(Axis(1, 8), 0), Split(Axis(8, dp), 0))) for dp in (1024, 1023)
    )
    parts = dict(whole.holders(shrunk.box(803), 803))
    assert list(parts) == [851, 859] and sum(box.numel for box in parts.values()) == 17 * 16384


def test_three_ranks_read_the_batches_of_four_once_each():
    config, read = JobConfig(replicas=2, samples_per_step=8), []
    for part in range(3):
        feed = feed_of(DataLoader(range(100), 2))
        feed.open(msgspec.structs.replace(feed.configure(config, 4), ranks_per_replica=3), Share(0, part, 3))
        read.append(
            [b.content[0].item() for b in feed.batches([SampleRange(0, 0, 8), SampleRange(1, 0, 8)], None)]
        )
    assert read == [[0, 6, 12], [2, 8, 14], [4, 10]]


def test_positions_of_a_process_update_together_but_answer_probes_separately():
    joint, seen = JointWorker(2), []

    def order(name, changes):
        return Order(lambda: seen.append(name), lambda: seen.append(f"{name} done"), (), changes)

    works = [Work("base", 1, (), 1, [], None) for _ in range(2)]
    for item in (order("a", True), order("probe", False), works[0], None):
        joint.workers[0].put(item)
    for item in (order("b", True), works[1], None):
        joint.workers[1].put(item)
    assert [work.parts for work in joint.works()] == [works]
    assert seen == ["probe", "probe done", "a", "b", "a done", "b done"]


@pytest.fixture
def rules_for(monkeypatch):
    """Of the example on a mesh of four ranks, whose collectives do nothing."""
    for name, value in {
        **ENVIRONMENT,
        "FTHSDP_INTERFACE": "127.0.0.1",
        "WORLD_SIZE": "4",
        "RANK": "0",
    }.items():
        monkeypatch.setenv(name, value)
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)

    def made(text, heads=12, optimizer=torch.optim.SGD, more=lambda model: {}, build=None):
        model = build(mesh_of(text)) if build else distributed(transformer(heads), mesh_of(text))
        job = Trainer(
            model, optimizer(model.parameters()), **{"data": DataLoader(sequences(64), 2), **more(model)}
        )
        script, params = job._process._script, named_parameters(model)
        for obstacle in rules.obstacles(script, job.trainee, job.config):
            raise ConfigError(obstacle)
        shardings = dict(zip(params, shardings_of(params, 0), strict=True))
        found = rules.rules_of(script, job.config, rules.shrinking_dim(script), shardings)
        return found.left_out([1])

    yield made
    dist.destroy_process_group()


@pytest.mark.parametrize(
    ("mesh", "heads", "left_out"),
    [
        ("dp=-1", 8, (1,)),
        ("tp=-1", 12, (1,)),
        ("tp=-1", 8, (1, 3)),
        ("dp=-1,tp=2", 8, (0, 1)),
        ("dp=2,tp=-1", 8, (1, 3)),
    ],
)
def test_losing_position_1_leaves_out_the_ranks_that_the_mesh_requires(rules_for, mesh, heads, left_out):
    assert rules_for(mesh, heads) == left_out


def padded_block(mesh, heads=4, unpadded=(), out=None):
    model = transformer(heads)
    styles = {name: ColwiseParallel() for name in ("query", "key", "value", "up")}
    styles |= {"out": out or RowwiseParallel(), "down": RowwiseParallel()}
    plan = {
        n: s if n in unpadded else Padded(s, 0 if n in ("up", "down") else heads) for n, s in styles.items()
    }
    parallelize_module(model[1], mesh["tp"], plan)
    return fully_shard(model, mesh=mesh["dp"]) if "dp" in mesh.mesh_dim_names else model


@pytest.mark.parametrize(
    ("mesh", "given", "left_out"),
    [
        ("tp=-1", {}, (1,)),
        ("tp=-1", {"unpadded": ("up", "down")}, (1, 3)),
        ("tp=-1", {"out": RowwiseParallel(output_layouts=Shard(1))}, (1, 3)),
        ("dp=-1,tp=2", {}, (0, 1)),
    ],
)
def test_only_a_single_group_whose_layers_are_all_covered_is_padded(rules_for, capfd, mesh, given, left_out):
    assert rules_for(mesh, build=partial(padded_block, **given)) == left_out
    assert ("Padded does not cover it" in capfd.readouterr().err) == bool(given)


@pytest.mark.parametrize(
    ("style", "heads", "reason"),
    [
        (ColwiseParallel, 6, "6 heads or features .* do not divide among 4 ranks"),
        (ColwiseParallel, 5, "heads is 5 .* must divide 24"),
        (SequenceParallel, 0, "cannot apply SequenceParallel"),
    ],
)
def test_a_whole_replica_is_never_padded(rules_for, style, heads, reason):
    with pytest.raises(ConfigError, match=reason):
        parallelize_module(torch.nn.Linear(2, 24), mesh_of("tp=-1"), Padded(style(), heads))


def test_a_padded_layer_saves_and_loads_its_true_shapes(rules_for, monkeypatch):
    monkeypatch.setenv("FTHSDP_MISSING", "4")
    layer = parallelize_module(torch.nn.Linear(2, 15), mesh_of("tp=-1"), Padded(ColwiseParallel(), 5))
    state = layer.state_dict()
    layer.load_state_dict(state)
    assert [tuple(value.shape) for value in (*state.values(), *layer.parameters())] == [
        (15, 2),
        (15,),
        (24, 2),
        (24,),
    ]


class Normalised(torch.optim.SGD):
    """A subclass may do anything."""


@pytest.mark.parametrize(
    ("mesh", "given", "reason"),
    [
        ("tp=-1", {"heads": 5}, "Block.heads is 5, .* multiple of 3"),
        ("dp=2,tp=2", {}, "write dp=-1"),
        ("ep=-1", {}, "dimension 'ep'"),
        ("cp=-1", {}, "dimension 'cp'"),
        ("dp=-1", {"optimizer": Normalised}, "Normalised may not update each element"),
        ("dp=-1", {"more": lambda m: {"state": {"ema": {"w": m[0].weight.detach()}}}}, "ema.w is a DTensor"),
        ("dp=-1", {"more": lambda m: {"config": {"recompute_every": 5}}}, "recompute_every is 5"),
        (
            "dp=-1",
            {"more": lambda m: {"data": Sharded(lambda n, _: [n], 1), "batch": "constant"}},
            "iterable data",
        ),
        ("tp=-1", {"more": lambda m: {"warm_up": False}}, "warm_up is False"),
    ],
)
def test_scripts_that_cannot_shrink_are_refused(rules_for, mesh, given, reason):
    with pytest.raises(ConfigError, match=reason):
        rules_for(mesh, **given)


def test_a_hook_may_use_anything_but_parameters():
    model, total = torch.nn.Linear(2, 2), torch.zeros(())
    row, before = model.state_dict()["weight"][1], model.weight.clone()

    def caught(update):
        with contextlib.suppress(Exception):
            model.weight.norm()

    watched("after_update", total.add_, model.parameters)(3)
    for hook in (lambda _: model.bias.grad, lambda _: model.weight.data.zero_(), row.add_, caught):
        with pytest.raises(ConfigError, match="after_update uses parameters"):
            watched("after_update", hook, model.parameters)(1)
    assert total == 3 and torch.equal(model.weight, before)


def test_shrunk_gradients_may_differ_from_whole_ones_by_rounding_only():
    check_gradients("ab", [[1.0, 2.0], [0.0, 1e-9]], [[1.01, 1.98], [1e-9, 0.0]], [1.5, 1e-9])
    for wrong in ([0.75, 1.5], [2.0, 1.0], [torch.nan, 2.0]):
        with pytest.raises(ConfigError, match="gradient of a differs"):
            check_gradients("a", [[1.0, 2.0]], [wrong], [1.5])


def test_one_small_element_of_a_sparse_gradient_is_compared_with_a_typical_one():
    embedding = torch.zeros(100, 2).index_fill(0, torch.tensor(7), 2.0)
    others = [None, torch.zeros(2), torch.tensor([torch.inf])]
    assert typical_sizes([embedding, *others], SimpleNamespace(ranks=1)) == pytest.approx([2, 0, 0, 0])
    check_gradients("a", [[0.0, 0.02]], [[0.0, 0.05]], [2.0])
    with pytest.raises(ConfigError, match="differs by 25%"):
        check_gradients("a", [[0.0, 2.0]], [[0.0, 1.5]], [1.5])


def test_the_stored_layout_is_small_keeps_the_digest_and_has_a_format(tmp_path):
    config = JobConfig(timeouts=Timeouts(chunk=20, linger=torch.inf))
    kinds = [whole_layout.PositionKind(msgspec.to_builtins(config), [[(0, 0)]])]
    shardings = [Sharding((5, 3), (Split(Axis(1, 8192), 0),))]
    stored = whole_layout.WholeLayout(shardings, kinds, [0] * 8192, bytes(16 * 8192), 1, 1, {}, {}, None)
    whole_layout.write_layout(tmp_path, stored)
    read, file = whole_layout.read_layout(tmp_path), tmp_path / whole_layout.FILE
    assert (read.at(8191).config.digest(), read.shardings) == (config.digest(), shardings)
    assert file.stat().st_size < 150_000
    for content, reason in ((header(2), "format 2 is newer"), (file.read_bytes()[:99], "cannot be read")):
        file.write_bytes(content)
        with pytest.raises(ConfigError, match=reason):
            whole_layout.read_layout(tmp_path)


@pytest.mark.parametrize(("missing", "reason"), [("2;3", "commas"), ("2", "without FTHSDP_LAYOUTS")])
def test_bad_variables_are_refused(missing, reason):
    with pytest.raises(ConfigError, match=reason):
        environment({**ENVIRONMENT, "FTHSDP_MISSING": missing})
