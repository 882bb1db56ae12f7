"""The advice of the refusals that need a launch leads to a job that trains. test_edits.py has the others."""

import os
import re

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from tests.ftruntime.launch.edited_jobs import launch

from . import edited
from .edited import Made, PlainLoop, Script, assert_same

pytestmark = pytest.mark.slow
SCRIPT = Script()


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(range(999))


def refusal(capfd, *arguments, **options):
    capfd.readouterr()
    assert launch(*arguments, **options) is None
    said = capfd.readouterr().err
    assert not re.search("damaged|forget", said), said
    return said


def test_other_initial_weights_continue_in_another_folder_from_a_checkpoint(tmp_path, capfd, monkeypatch):
    class Reseeded(Made):
        def __init__(self, script):
            super().__init__(script)
            torch.nn.init.ones_(self.model.head.weight)

    launch(tmp_path / "run", SCRIPT, 2, replicas=2)
    with monkeypatch.context() as patch:
        patch.setattr(edited, "Made", Reseeded)
        assert "add --begin-with" in refusal(capfd, tmp_path / "run", SCRIPT, 4, replicas=2)
        found = launch(tmp_path / "branch", SCRIPT, 4, begin_with=tmp_path / "run/checkpoints")
    assert_same(found, PlainLoop().train(SCRIPT, 4))


def test_tensors_of_single_ranks_continue_with_as_many_ranks(tmp_path, capfd, monkeypatch):
    class PerRank(Made):
        def __init__(self, script):
            super().__init__(script)
            self.state["own"] = {"rank": torch.tensor(float(os.getenv("RANK", "0")))}

        def updated(self, loss):
            """Leave it as it is."""

    monkeypatch.setattr(edited, "Made", PerRank)
    launch(tmp_path / "run", SCRIPT, 2, ranks=2)
    assert "go on with 2 ranks for each replica" in refusal(capfd, tmp_path / "run", SCRIPT, 4)
    assert_same(
        launch(tmp_path / "run", SCRIPT, 4, ranks=2)["weights"], PlainLoop().train(SCRIPT, 4)["weights"]
    )


def test_iterable_data_continues_with_its_kind_and_no_more_replicas(tmp_path, capfd):
    stream = {"data": DataLoader(Numbers())}
    launch(tmp_path / "run", SCRIPT, 2, trainer=stream)
    assert "launch no more" in refusal(capfd, tmp_path / "run", SCRIPT, 4, trainer=stream, replicas=2)
    assert re.search("the same kind|undo that|another folder", refusal(capfd, tmp_path / "run", SCRIPT, 4))
    assert_same(launch(tmp_path / "run", SCRIPT, 4, trainer=stream), PlainLoop().train(SCRIPT, 4))
