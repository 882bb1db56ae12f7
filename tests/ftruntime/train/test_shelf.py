"""Tests checkpoints of torch models: other tools can read them, and an incomplete one is never accepted."""

import itertools
import os
import resource
import shutil

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
import xxhash
from msgspec.structs import astuple
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import draft_of, read_seal
from ftruntime.protocol.head import Checkpoint
from ftruntime.train.checkpoints import dcp_storage as shelf_file
from ftruntime.train.checkpoints import tensor_files
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.model.replica_collectives import Held
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.resume.chosen import newest

from .test_trainee import make, norm_of, plan, state_of, sums_of


def trained(steps=3, **options):
    trainee = make(**options)
    for step in range(steps):
        sums = sums_of(trainee, step)
        trainee.apply(sums, plan(), norm_of(sums))
    return trainee


def flat(trainee):
    return np.frombuffer(state_of(trainee), np.uint8).copy()


@pytest.fixture
def kept(tmp_path):
    """A model, its shelf, and a checkpoint of it."""
    trainee = trained()
    shelf = TorchShelf(tmp_path / "job", trainee, 0, 1, "0-0")
    shelf.write("step-3-abc", flat(trainee))
    return trainee, shelf, tmp_path / "job/step-3-abc"


def test_a_state_is_restored_bit_for_bit(kept):
    trainee, shelf, _ = kept
    state = flat(trainee)
    trained(1)
    assert np.array_equal(shelf.read("step-3-abc", len(state)), state)


def test_plain_torch_reads_model_and_optimizer_under_their_names(kept):
    trainee, _, path = kept
    other = make(scheduled=False)
    for param in other.params:
        param.data.zero_()
    model, optimizer = get_state_dict(other.model, other.optimizer)
    found = {"model": model, "optimizer": optimizer}
    dcp.load(found, checkpoint_id=path)
    set_state_dict(
        other.model, other.optimizer, model_state_dict=found["model"], optim_state_dict=found["optimizer"]
    )
    other.content.commit()
    assert all(torch.equal(x, y) for x, y in zip(other.tensors, trainee.tensors, strict=True))
    assert [g["lr"] for g in other.optimizer.param_groups] == [0.1 * 0.5**3]


def test_tied_parameters_and_buffers_are_saved_under_their_names(tmp_path):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4, bias=False))
    model[1].weight = model[0].weight
    model.register_buffer("scale", torch.full((2,), 3.0))
    trainee = TorchTrainee(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
    TorchShelf(tmp_path, trainee, 0, 1, "0-0").write("step-1-a", flat(trainee))
    found = {"model": {name: torch.zeros_like(value) for name, value in model.state_dict().items()}}
    dcp.load(found, checkpoint_id=tmp_path / "step-1-a")
    assert all(torch.equal(found["model"][name], value) for name, value in model.state_dict().items())


@pytest.mark.parametrize("after_a_kill", [False, True])
def test_a_write_that_fails_in_the_middle_leaves_nothing(kept, after_a_kill):
    """Under a quota, the draft of a killed writer would otherwise make every later save fail."""
    trainee, shelf, path = kept
    if after_a_kill:
        shutil.copytree(path, draft_of(path.with_name("step-4-abc"), "0-7"))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, limits[1]))
    try:
        with pytest.raises(OSError, match=r"."):
            shelf.write("step-4-def", flat(trainee))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert os.listdir(path.parent) == [path.name]
    with pytest.raises(OSError, match="too slow"):
        shelf.write("step-4-def", None, "too slow")
    shelf.write("step-4-def", flat(trainee))
    assert sorted(os.listdir(path.parent)) == [path.name, "step-4-def"]


def test_a_rank_whose_disk_fails_tells_the_others_so(kept, monkeypatch):
    """It said nothing: they waited for it, and took its word on the next checkpoint for one on this."""

    monkeypatch.setattr(shelf_file, "first_given", lambda word, group: Held(word, 1, 1))
    trainee, _, path = kept
    shelf = TorchShelf(path / ".metadata" / "job", trainee, 1, 1, "0-0")
    shelf.group, shelf.ranks = "of two", 2
    with pytest.raises(OSError, match=r"rank 1: .*Not a directory"):
        shelf.write("step-4-def", flat(trainee))


def test_a_new_job_begins_with_the_newest_complete_checkpoint(kept):
    trainee, shelf, older = kept
    shelf.write("step-4-def", flat(trainee))
    newer = older.parent / "step-4-def"
    with pytest.raises(BadCheckpoint, match="no recorded checkpoint"):
        newest(older.parent.parent)
    shelf.settle([Checkpoint(path.name, step, "", (1, 2)) for step, path in ((3, older), (4, newer))], 3)
    assert newest(older.parent.parent) == newer and astuple(read_seal(newer))[:3] == (4, "", (1, 2))
    (newer / "__0_0.distcp").write_bytes(b"torn")
    assert newest(older.parent.parent) == older
    shutil.rmtree(older)
    with pytest.raises(BadCheckpoint, match="all are damaged"):
        newest(older.parent.parent)


@pytest.mark.parametrize("file", [".metadata", "__0_0.distcp", "sums-00000.json"])
@pytest.mark.parametrize("harm", ["torn", "flipped", "missing"])
def test_an_incomplete_checkpoint_is_refused(kept, file, harm):
    trainee, shelf, path = kept
    content = (path / file).read_bytes()
    if harm == "missing":
        (path / file).unlink()
    elif harm == "torn":
        (path / file).write_bytes(content[: len(content) // 2])
    else:
        middle = len(content) // 2
        changed = bytes([content[middle] ^ 1])
        (path / file).write_bytes(content[:middle] + changed + content[middle + 1 :])
    with pytest.raises(BadCheckpoint, match=r"damaged|cannot be read"):
        shelf.read("step-3-abc", len(flat(trainee)))


@pytest.mark.parametrize("is_contended", [False, True])
def test_stored_hashes_do_not_depend_on_the_pieces_in_which_they_are_computed(monkeypatch, is_contended):
    monkeypatch.setattr("sys.getswitchinterval", lambda: -1 if is_contended else 1e9)
    content = np.random.default_rng(0).bytes(11 << 20)
    whole = xxhash.xxh3_128()
    item = tensor_files._HashedItem(len, whole, None)
    for start, end in itertools.pairwise([0, 700, 65536, 65536, 3 * 65536, 200_000, 10_000_001, None]):
        item.write(content[start:end])
    blocks = (content[at : at + 65536] for at in range(0, len(content), 65536))
    assert item.sums() == b"".join(map(xxhash.xxh3_64_digest, blocks))
    assert whole.digest() == xxhash.xxh3_128_digest(content)
