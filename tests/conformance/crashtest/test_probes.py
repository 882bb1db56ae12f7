"""The probes find a script's state and files wherever it keeps them. No process is started here."""

import copy
import dataclasses
import pickle
from collections import deque, namedtuple
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from conformance.crashtest.checkpoints import exported_weights, exports, saves
from conformance.crashtest.probe import copies
from conformance.crashtest.probe.files import WRITING, FileProbe
from conformance.crashtest.probe.state import StateFinder
from conformance.crashtest.probe.training import TrainingProbe
from conformance.crashtest.records import Update
from ftruntime.plain_script.names import step_in_name

GLOBAL = object()


@dataclasses.dataclass(slots=True)
class Holder:
    held: object

    def step(self):
        pass


def in_module(held, file="/project/settings.py"):
    module = ModuleType("settings")
    vars(module).update(held=held, __file__=file)
    return module


HOLDERS = {
    "slot": Holder,
    "named tuple": namedtuple("State", "held"),
    "deque": lambda held: deque([held]),
    "closure": lambda held: lambda: held,
    "method": lambda held: Holder(held).step,
    "partial": lambda held: partial(print, held),
    "module": in_module,
    "beside data": lambda held: ([[[n]] for n in range(200)], [[[held]]]),
    "library": lambda held: in_module(held, "/lib/site-packages/settings.py"),
}


@pytest.fixture
def variables(monkeypatch):
    found = {}
    monkeypatch.setattr(copies, "_variables", found.items)
    return found


@pytest.mark.parametrize("name", HOLDERS)
def test_object_is_found_in_any_holder_but_a_library(variables, monkeypatch, name):
    monkeypatch.setattr(copies, "OBJECTS", 100)
    variables["holder"] = HOLDERS[name](GLOBAL)
    assert any(one is GLOBAL for _, one in copies.in_script([])) == (name != "library")


def test_loop_may_run_in_an_imported_module_and_in_a_thread():
    with ThreadPoolExecutor(1) as pool:
        names = pool.submit(lambda in_thread: dict(copies._variables()), 1).result()
    assert {"GLOBAL", "in_thread"} <= names.keys()


@pytest.mark.parametrize("given", [None, ()], ids=["plain", "trainer"])
def test_state_outside_the_usual_places_is_recorded_or_listed(variables, given):
    class Counting(torch.optim.SGD):
        def state_dict(self):
            return super().state_dict() | {"count": 3}

    class Rows(torch.utils.data.Dataset):
        state_dict = dict

    model = nn.Linear(2, 2)
    optimizer = Counting([model.weight])
    optimizer.state[model.weight]["factors"] = [torch.ones(2)]
    finder = StateFinder()
    finder.optimizers.append(lambda: optimizer)
    update = Update(index=0)
    finder.record_state(update, [optimizer], [model])
    variables.update(model=model, late=copy.deepcopy(model), scratch=copy.deepcopy(model), rows=Rows())
    finder.record_modules(update, local=["scratch.*"])
    finder.record_variables(update, [optimizer], given)
    assert list(update.optimizer) == ["factors[0] of weight"] and list(update.other) == ["frozen bias"]
    late = [f"{name} of the untrained Linear in late" for name in ("weight", "bias")]
    assert list(update.objects) == late + ["Counting.count in optimizer 1"] * (given is None)
    assert update.unread == ["Rows in rows"] * (given is None)


@pytest.fixture
def job(tmp_path):
    """The probes of a plain job after its fourth update."""
    (folder := tmp_path / "run").mkdir()
    records = []
    settings = SimpleNamespace(work=folder, writable=[tmp_path])
    recorder = Mock(folder=folder, settings=settings, write=records.append)
    injector = Mock(active=lambda kind: [], due=lambda *onset: [])
    training = TrainingProbe(recorder, injector)
    training.index, training.step = 3, 4
    files = FileProbe(recorder, injector, training)
    return SimpleNamespace(folder=folder, records=records, training=training, files=files)


def test_refreshing_a_target_network_is_no_restore(job):
    job.training._load(Mock(), nn.Linear(2, 2))
    assert not job.training.has_loaded


@pytest.mark.parametrize("status", [0, 1])
def test_pickle_with_an_optimizer_is_a_save_that_is_complete_if_its_fork_ends_well(job, status):
    with (job.folder / "state").open("wb") as file:
        job.files._pickle(pickle.dump, [{"param_groups": []}], file)
    job.files._saves.leave(Mock(), status)
    (save,) = saves(job.records, with_optimizer=True)
    assert save.step == 4 and bool(save.finished_at) == (status == 0)


def test_export_in_another_format_is_no_checkpoint(job):
    (job.folder / "net.onnx").write_text("weights")
    job.files._audit("open", (job.folder / "net.onnx", "w", WRITING))
    assert exports(job.records, job.folder) == {Path("net.onnx")} and not saves(job.records, False)
    assert exported_weights(job.records, job.folder) == {"/net.onnx": None}


def test_exported_matrices_are_recorded_and_a_log_of_losses_is_not(job):
    job.files._torch_save(Mock(), {"weight": torch.ones(2, 2)}, job.folder / "final.pt")
    job.files._torch_save(Mock(), torch.ones(2), job.folder / "losses.pt")
    assert list(exported_weights(job.records, job.folder)) == ["/final.pt"]


def test_quantised_weights_and_a_file_renamed_to_an_export_are_named(job):
    job.files._torch_save(Mock(), {"weight": torch.ones(2, 2, dtype=torch.int8)}, job.folder / "int8.pt")
    job.files._torch_save(Mock(), {"tokens": torch.ones(2, 2, dtype=torch.int64)}, job.folder / "tokens.pt")
    job.files._audit("open", (job.folder / "net.tmp", "w", WRITING))
    job.files._audit("os.rename", (job.folder / "net.tmp", job.folder / "net.onnx", None))
    assert exported_weights(job.records, job.folder) == {"/int8.pt": None, "/net.onnx": None}


def test_a_model_in_a_container_is_recorded_and_a_copied_file_is_named(job):
    model = nn.Linear(2, 3)
    job.files._torch_save(Mock(), model, job.folder / "bare.pt")
    job.files._torch_save(Mock(), {"nets": {"all": [model]}, "epoch": 1}, job.folder / "nested.pt")
    job.files._audit("open", (job.folder / "copy.pt", "w", WRITING))
    found = exported_weights(job.records, job.folder)
    assert found["/bare.pt"] and found["/nested.pt"] == found["/bare.pt"] and found["/copy.pt"] is None


@pytest.mark.parametrize("managed", [False, True], ids=["plain", "trainer"])
def test_safetensors_are_recorded_like_torch_save(job, monkeypatch, managed):
    library = pytest.importorskip("safetensors.torch")
    monkeypatch.setattr(library, "serialize_file", library.serialize_file)  # undoes the next line
    job.files._wrap_safetensors()
    job.training.managed = managed
    model = nn.Linear(2, 3).bfloat16()
    library.save_file(model.state_dict(), job.folder / "model.safetensors")
    job.files._torch_save(Mock(), model, job.folder / "net.pt")
    one, other = exported_weights(job.records, job.folder).values()
    assert one == other is not None


def test_export_is_followed_through_a_rename_and_does_not_end_its_save(job):
    job.files._torch_save(Mock(), {"weight": torch.ones(2, 2)}, job.folder / "new/final.pt")
    assert saves(job.records, False)[0].finished_at is None
    job.files._audit("os.rename", (job.folder / "new", job.folder / "done", None))
    assert list(exported_weights(job.records, job.folder)) == ["/done/final.pt"]


def test_export_of_an_earlier_life_stays_comparable_when_it_is_renamed(job):
    job.files._torch_save(Mock(), {"weight": torch.ones(2, 2)}, job.folder / "best.pt")
    job.files._saves.paths.clear()
    job.files._audit("os.rename", (job.folder / "best.pt", job.folder / "final.pt", None))
    assert exported_weights(job.records, job.folder)["/final.pt"] is not None


@pytest.mark.parametrize(
    ("file", "step"),
    [
        ("a/ckpt_6.pt", 6),
        ("a/5.pt", 5),
        ("a/ckpt_12.pt", 12),
        ("step-3/__0_0.distcp", 3),
        ("gpt2/last.pt", 6),
    ],
)
def test_step_is_the_number_that_the_script_gave_its_checkpoint(file, step):
    assert step_in_name(Path(file), updates=6) == step
