"""A restart reads only what it uses, and never trains on what it has not read (``restarted.py``)."""

import copy
import io

import pytest
import torch

from ftruntime.train.checkpoints import tensor_files
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.checkpoints.restore import load_state, load_tensors
from ftruntime.train.state.trainee import TorchTrainee

from .restarted import Played, build, damage_a_moment

with_and_without_fsdp = pytest.mark.parametrize("ranks", [1, 2], ids=["plain", "FSDP2"])


@pytest.mark.slow
@with_and_without_fsdp
def test_a_sole_replica_reads_the_initial_moments_only_to_go_back_to_them(tmp_path, ranks):
    job = Played(tmp_path, "sole", ranks)
    assert job.of("first", "read", is_restart=True) == job.of("pod", "read", is_restart=True) == {1.3}
    assert (job.of("pod", "read", is_restart=False), job.of("pod", "written")) == ({1}, {0})
    assert job.of("back", "step") == {4, 5, 6} and job.of("damaged checkpoint", "step") == {4, 5, 6, 7, 8}
    assert job.of("damaged initial state", "read") == {1.3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("history", "ranks", "read"),
    [("replicas", 1, 0.3), ("replicas", 2, 0.3), ("moments in the loss", 1, 1), ("frozen", 2, 0.2)],
)
def test_a_recovering_replica_reads_what_its_warm_up_uses_and_is_admitted(tmp_path, history, ranks, read):
    job = Played(tmp_path, history, ranks)
    assert job.of("pod", "read", is_restart=True) == {read}
    assert job.of("donor dies", "replica", is_restart=True) == {0, 1}
    assert "warm-up" not in "".join(line for line in job.output.splitlines() if "INFO" not in line)
    if history == "frozen":
        assert job.of("first", "read", is_restart=True) == {0}
        assert job.of("first", "shared") == job.of("pod", "shared") == job.of("donor dies", "shared") == {0.5}


class Caching(torch.optim.AdamW):
    """Also holds a moment in an attribute."""

    def step(self):
        super().step()
        self.cached = next(iter(self.state.values()))["exp_avg"]


class Start:
    """Stores a trained state, and loads it into another model as a restart loads its run's initial state."""

    def __init__(self, folder, monkeypatch, kind=torch.optim.AdamW, **options):
        models = [build(seed)[0] for seed in (0, 1)]
        self.stored, self.trainee = (TorchTrainee(one, kind(one.parameters()), **options) for one in models)
        for part in self.stored.content.optimizer.parts:
            part.tensor.uniform_()
        self.stored.content.optimizer.begin_update(1)
        if kind is Caching:
            models[0](torch.ones(512)).sum().backward()
            self.stored.optimizer.step()
        self.stored.content.commit()
        TorchShelf(folder, self.stored, 0, 1, "0-0").write_initial()
        self.reads = counted_reads(monkeypatch)
        load_state(self.trainee, folder / "initial", 0, 1, all_buffers=True, defers=True)
        self.trainee.content.commit()
        self.entry = self.trainee.optimizer.state[models[1][0].weight]
        self.expected = self.stored.optimizer.state[models[0][0].weight]

    def states_read(self):
        return round(sum(self.reads) / sum(map(len, self.stored.state())), 1)

    def is_whole(self):
        return b"".join(self.trainee.state()) == b"".join(self.stored.state())


def counted_reads(monkeypatch):
    reads, read_into = [], tensor_files.read_into

    def counting(buffers, *rest):
        reads.append(sum(map(len, buffers)))
        return read_into(buffers, *rest)

    monkeypatch.setattr(tensor_files, "read_into", counting)
    return reads


def saved_and_loaded(entry):
    torch.save(entry, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


USES = {
    "index": lambda entry: entry["exp_avg"],
    "get": lambda entry: entry.get("exp_avg"),
    "values": lambda entry: list(entry.values())[1],
    "reversed": lambda entry: entry[list(reversed(entry))[1]],
    "unpacking": lambda entry: {**entry}["exp_avg"],
    "union": lambda entry: ({} | entry)["exp_avg"],
    "rebuilding": lambda entry: type(entry)(entry.items())["exp_avg"],
    "copy": lambda entry: copy.copy(entry)["exp_avg"],
    "deepcopy": lambda entry: copy.deepcopy(entry)["exp_avg"],
    "tree_map": lambda entry: torch.utils._pytree.tree_map(torch.clone, entry)["exp_avg"],
    "torch.save": lambda entry: saved_and_loaded(entry)["exp_avg"],
    "inference_mode": torch.inference_mode()(lambda entry: entry["exp_avg"]),
    "compile": lambda entry: torch.compile(lambda: entry["exp_avg"] + 0, backend="eager", fullgraph=True)(),
}


@pytest.mark.parametrize("use", USES)
def test_a_script_that_looks_at_the_optimizer_gets_the_stored_moments(tmp_path, monkeypatch, use):
    start = Start(tmp_path, monkeypatch)
    assert isinstance(start.entry, dict) and not start.trainee.content.changed()
    assert start.states_read() == 0.3
    assert torch.equal(USES[use](start.entry), start.expected["exp_avg"])
    assert start.is_whole() and start.states_read() == 1 and not start.trainee.content.changed()


@pytest.mark.parametrize("kind", [torch.optim.Adagrad, Caching])
def test_moments_that_a_script_can_reach_past_the_optimizers_state_are_read(tmp_path, monkeypatch, kind):
    assert Start(tmp_path, monkeypatch, kind).is_whole()


@pytest.mark.parametrize("offload", [False, True])
def test_moments_that_are_first_used_in_a_pause_stay_loaded(tmp_path, monkeypatch, offload):
    start = Start(tmp_path, monkeypatch, offload=offload)
    start.trainee.freeze()
    assert start.states_read() == 0.3 and start.entry["exp_avg"].any()
    assert start.trainee.thaw() == "" and start.is_whole()


def test_after_the_warm_up_no_use_overwrites_a_later_state(tmp_path, monkeypatch):
    start = Start(tmp_path, monkeypatch)
    start.trainee.content.optimizer.forget_unread()
    assert not start.entry["exp_avg"].any() and start.states_read() == 0.3
    assert set(map(type, start.trainee.optimizer.state.values())) == {dict}
    assert not start.trainee.content.changed()


def test_a_damaged_moment_is_named_when_it_is_used(tmp_path, monkeypatch):
    start = Start(tmp_path, monkeypatch)
    damage_a_moment(tmp_path / "initial")
    assert not start.entry["exp_avg"].any()
    assert "__0_0.distcp is damaged" in start.trainee.content.optimizer.unread.error


def test_an_unseeded_replica_takes_the_first_ones_state_without_reading_equal_tensors(tmp_path, monkeypatch):
    first, other = (TorchTrainee(*build(seed)[:2]) for seed in (0, 1))
    TorchShelf(tmp_path, first, 0, 1, "0-0").write_initial()
    reads = counted_reads(monkeypatch)
    load_tensors(other, tmp_path / "initial", 0, 1)
    state = b"".join(first.state())
    assert b"".join(other.state()) == state and sum(reads) < 0.34 * len(state)


def test_a_restore_reads_only_the_frozen_weight_of_which_one_element_differs(tmp_path, monkeypatch):
    trainee = TorchTrainee(*build(0, frozen=3)[:2])
    shelf = TorchShelf(tmp_path, trainee, 0, 1, "0-0")
    shelf.write_initial()
    state, weight = b"".join(trainee.state()), trainee.model[1].weight
    weight.data[300, 7] += 1
    reads = counted_reads(monkeypatch)
    assert shelf.read("initial", len(state)).tobytes() == state
    assert round(sum(reads) / weight.nbytes) == 1 + 3, "and the trained weight with its moments"
