"""A rank restores a large checkpoint of other ranks or another layout rightly, and from a few files."""

import itertools
import json
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner

from benchmarks.scale.reshard_costs import (
    TENSORS,
    Mesh,
    Rank,
    changes,
    opened_in,
    restore,
    whole,
    worst,
    write,
)
from fthsdp.commands.checkpoints import checkpoints
from ftruntime.checkpoints import BadCheckpoint, catalogue
from ftruntime.system.memory import Pool
from ftruntime.train.checkpoints import restore as restoring
from ftruntime.train.checkpoints import state_dicts, tensor_files
from ftruntime.train.model.boxes import Box

SMALL = Mesh(1, 4, 2)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    return write(tmp_path_factory.mktemp("small"), SMALL)


@pytest.fixture
def small(written, tmp_path):
    return shutil.copytree(written, tmp_path / "step-1-a")


def refusals(folder, mesh, read=restore):
    found = []
    for position in range(mesh.ranks):
        try:
            read(folder, mesh, position)
        except BadCheckpoint as error:
            found.append(str(error))
    return found


def sign(folder, rank, names):
    sums = {name: catalogue.checksum(folder / name) for name in names}
    (folder / catalogue.sums_of(rank)).write_text(json.dumps(sums))


@pytest.mark.parametrize("ranks", [16, pytest.param(128, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", [0, 1])
def test_what_a_rank_reads_does_not_grow_with_the_ranks(tmp_path, ranks, kind):
    old, news = list(changes(ranks).items())[kind]
    write(tmp_path, old)
    one_index = (tmp_path / "index-00000.metadata").stat().st_size
    for new in news.values():
        counts = worst(tmp_path, new, {2, new.ranks // 2 + 1, new.ranks - 1})  # 2 has a row of tiny tensors
        most_files, most_indexes = (5, 1) if new == old else (32, 10)
        assert counts.files <= most_files and counts.index_bytes <= most_indexes * one_index * 1.05, new


@pytest.mark.parametrize("mesh", [Mesh(1, 2, 4), Mesh(2, 3, 1), Mesh(1, 1, 1)])
def test_every_rank_of_another_layout_gets_its_whole_state(small, mesh):
    assert not refusals(small, mesh)


def test_a_checkpoint_of_format_4_is_searched_without_a_layout(small):
    (small / "layout.json").unlink()
    (small / "format.json").write_text('{"format": 4, "indexes": 8}')
    for rank in range(SMALL.ranks):
        (small / f"index-{rank:05d}.metadata").rename(small / f"__{rank}.metadata")
        sign(small, rank, [f"__{rank}.metadata", f"__{rank}_0.distcp", "format.json"])
    assert not catalogue.damage(small) and restore(small, SMALL, 3).files == 5
    assert not refusals(small, Mesh(1, 2, 4))


def test_a_rank_of_twice_as_many_reads_only_its_rows(tmp_path, monkeypatch):
    monkeypatch.setitem(TENSORS, "columns", ((2048, 1024), 0))
    write(tmp_path, Mesh(1, 2, 1))
    sizes = []
    read = tensor_files.read_into
    monkeypatch.setattr(tensor_files, "read_into", lambda *at: sizes.extend(map(len, at[0])) or read(*at))
    restore(tmp_path, Mesh(1, 4, 1), 1)
    assert 1 <= sum(sizes) / len(Rank(Mesh(1, 4, 1), 1).state()) <= 1.2
    assert not refusals(tmp_path, Mesh(1, 1, 3))


def test_the_files_of_a_rank_from_another_checkpoint_are_refused(small):
    files = catalogue.read_sums(small, 5).files
    (small / "sums-00005.json").write_bytes(catalogue.with_checksum(catalogue.Sums("job/step-2-b", files)))
    assert all(
        "is of checkpoint job/step-2-b" in line
        for line in (refusals(small, SMALL)[0], catalogue.damage(small))
    )


def test_a_wrong_layout_costs_only_time(small):
    (stage,) = json.loads((small / "layout.json").read_text())
    stage[1] = {key: [shape, []] for key, (shape, _) in stage[1].items()}
    (small / "layout.json").write_text(json.dumps([stage]))
    sign(small, 0, catalogue.read_sums(small, 0).files)
    assert not refusals(small, Mesh(1, 3, 1))


def test_shards_that_leave_a_hole_are_refused(tmp_path):
    write(tmp_path, Mesh(1, 4, 1), lambda mesh, position: Rank(mesh, position if position != 2 else 1))
    assert "lacks a part of model.0.columns, at [512, 0]" in refusals(tmp_path, Mesh(1, 2, 1))[0]


@pytest.mark.parametrize("name", ["index-00005.metadata", "sums-00005.json", "__5_0.distcp", "layout.json"])
@pytest.mark.parametrize("missing", [False, True])
def test_a_missing_or_damaged_file_is_named(small, name, missing):
    (small / name).write_bytes((small / name).read_bytes()[:-1])
    if missing:
        (small / name).unlink()
    found = refusals(small, Mesh(1, 2, 1))
    assert found and all(name in line for line in (*found, catalogue.damage(small)))


def test_a_tensor_that_is_not_stored_is_refused_without_a_search(small):
    rank = Rank(SMALL, 3)
    rank._parts[-1] = rank._parts[-1]._replace(path=("model", "new"))
    with opened_in(small) as opened, pytest.raises(BadCheckpoint, match=r"has no tensor model\.new"):
        restoring.read_state(rank, small, rank.state(), 3, SMALL.ranks)
    assert [file.name for file in opened if file.suffix == ".metadata"] == ["index-00003.metadata"]


@pytest.mark.parametrize("odd", range(5))
def test_one_stored_rank_with_a_tensor_of_its_own_is_found_by_some_rank(tmp_path, odd):
    def read(folder, mesh, position):
        rank = Rank(mesh, position)
        restoring.read_state(rank, folder, rank.state(), position, mesh.ranks)

    write(tmp_path, Mesh(1, 5, 1), lambda mesh, position: Rank(mesh, position, own=float(position >= odd)))
    for ranks in (2, 7):
        found = refusals(tmp_path, Mesh(1, ranks, 1), read)
        assert len(found) == (odd > 0) and all("5 ranks have own of their own" in line for line in found)


@pytest.mark.parametrize(("kind", "refused"), [("optimizer", True), ("state", False)])
def test_plain_tensors_of_an_optimizer_are_not_dealt_to_another_layout(tmp_path, monkeypatch, kind, refused):
    def read(folder, mesh, position, swapped=False):
        rank = Rank(mesh, position, float(position), kind)
        loaded = []
        monkeypatch.setattr(restoring, "Names", lambda trainee: rank)
        place = SimpleNamespace(load=lambda views, state: loaded.append(state), pool=Pool())
        content = SimpleNamespace(stored=[])
        trainee = SimpleNamespace(place=place, state=lambda: [rank.state()], installed=list, content=content)
        restoring.load_state(trainee, folder, position, mesh.ranks, all_buffers=True, other_mesh=swapped)
        assert np.array_equal(loaded[0], rank.state())

    write(tmp_path, Mesh(1, 2, 1), lambda mesh, position: Rank(mesh, position, float(position), kind))
    assert not refusals(tmp_path, Mesh(1, 2, 1), read)
    assert ["another layout" in line for line in refusals(tmp_path, Mesh(1, 1, 2), read)] == [True] * refused
    assert len(refusals(tmp_path, Mesh(1, 2, 1), lambda *given: read(*given, swapped=True))) == refused


def test_the_ranks_share_out_the_search_for_shapes(tmp_path):
    write(tmp_path, Mesh(2, 2, 1))
    with opened_in(tmp_path) as opened:
        shapes = [restoring.stored_shapes(tmp_path, position, 2) for position in range(2)]
    assert [found[f"{stage}.rows"] for stage, found in enumerate(shapes)] == [[1021, 8]] * 2
    assert sum(file.suffix == ".metadata" for file in opened) == 4


def test_torch_loads_nothing_until_the_command_has_joined_the_indexes(small):
    found = {"model": {"1.rows": torch.zeros(1021, 8), "1.tiny": torch.zeros(5)}}
    with pytest.raises(dcp.CheckpointException, match=r"No such file.*/\.metadata"):
        dcp.load(found, checkpoint_id=small)
    (small / "recorded.json").write_text('{"step": 1, "lineage": "a", "ledger": [1]}')
    assert CliRunner().invoke(checkpoints, [str(small), "--index", "--verify"]).exit_code == 0
    dcp.load(found, checkpoint_id=small)
    assert all(torch.equal(found["model"][f"1.{name}"], whole(1, name)) for name in ("rows", "tiny"))


def test_choosing_a_checkpoint_opens_only_the_files_that_fit_its_budget(small, monkeypatch):
    monkeypatch.setattr(catalogue, "HASHED_BYTES", (small / "__0_0.distcp").stat().st_size)
    with opened_in(small) as opened:
        assert catalogue.is_restorable(small)
    assert {file.name for file in opened} == {"format.json", "sums-00000.json", "__0_0.distcp"}
    (small / "__7_0.distcp").unlink()
    assert not catalogue.is_restorable(small)


def test_a_search_for_checkpoints_does_not_look_into_them(small):
    assert list(catalogue.below(small.parent, 2)) == [small]


def test_the_tensors_of_a_state_share_one_mesh_on_the_host(monkeypatch):
    made = []
    monkeypatch.setattr(state_dicts, "host_mesh", lambda mesh: made.append(mesh) or mesh)
    rank = Rank(SMALL, 0)
    assert len(list(rank.parts(rank.state()))) > len(made) == 1


def test_a_box_without_another_has_each_other_element_once():
    outer = Box((1, 1), (4, 4))
    spans = list(itertools.combinations_with_replacement(range(6), 2))
    for rows, columns in itertools.product(spans, repeat=2):
        cut = Box(*zip(rows, columns, strict=True))
        counts = np.zeros((6, 6), int)
        for box in (*outer.without(cut), outer.overlap(cut)):
            counts[box.within(Box((0, 0), (6, 6)))] += 1
        assert (counts[1:4, 1:4] == 1).all() and counts.sum() == 9
