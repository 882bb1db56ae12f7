"""What a rank uses does not grow with its replica. A few ranks take the code paths of a large one here."""

import pytest
import torch
from click.testing import CliRunner
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from fthsdp.commands.checkpoints import checkpoints
from ftruntime.checkpoints.catalogue import damage
from ftruntime.train.checkpoints.restore import copy_of, load_state
from ftruntime.train.feeds.feed import FeedState
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.resume.chosen import newest
from tests.ftruntime.train import rank_costs

pytestmark = pytest.mark.slow
FEW, MORE = 2, 4


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large")
    for ranks in (FEW, MORE):
        rank_costs.run(folder / str(ranks), ranks, "--as-large")
        assert rank_costs.costs(folder / str(ranks), ranks), (folder / str(ranks) / "output.txt").read_text()
    return folder


def fresh_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 256), torch.nn.Linear(256, 2))


@pytest.mark.parametrize("name", ["files opened", "index bytes", "object bytes", "threads"])
def test_twice_the_ranks_use_no_more(jobs, name):
    def total(ranks, who):
        found = rank_costs.costs(jobs / str(ranks), ranks)
        return sum(found[phase, name][who] for phase in rank_costs.PHASES)

    assert all(0 < total(MORE, who) <= 1.2 * total(FEW, who) for who in (0, 1))


def test_only_the_leader_uses_the_store_after_the_start_and_a_step_uses_no_file_or_object(jobs):
    found = rank_costs.costs(jobs / str(MORE), MORE)
    assert found["start", "store requests"][1] == 2 and found["step", "store requests"][1] == 0
    assert found["step", "object bytes"] == found["step", "index bytes"] == (0, 0)


def test_small_values_take_the_tree_and_only_the_loss_of_a_step_is_all_reduced(jobs):
    found = {key: first for key, (first, _) in rank_costs.costs(jobs / str(MORE), MORE).items()}
    of_step = found["step", "ring collectives"]  # on the model's device, so by NCCL on GPUs
    assert found["restart", "ring collectives"] == 2 * of_step <= 5, "the warm-up, and one step"
    assert found["save", "ring collectives"] == of_step
    assert found["save", "tree agreements"] == 4 and 0 < found["restart", "tree agreements"] <= 24


def test_the_command_joins_the_indexes_so_that_torch_reads_the_whole_model(jobs, tmp_path):
    (initial,) = (jobs / str(MORE)).glob("run/checkpoints/*/initial")
    saved = newest(initial.parent)
    assert not (saved / ".metadata").exists()
    assert CliRunner().invoke(checkpoints, [str(saved), "--index", "--verify"]).exit_code == 0
    dcp_to_torch_save(saved, tmp_path / "whole.pt")
    stored = torch.load(tmp_path / "whole.pt", weights_only=False)["model"]
    for name, value in fresh_model().state_dict().items():  # three steps at a rate of 0.001
        assert 0 < (stored[name] - value).abs().max() < 0.0035


def test_another_number_of_ranks_restores_from_the_ranks_own_indexes(jobs):
    (initial,) = (jobs / str(MORE)).glob("run/checkpoints/*/initial")
    model = fresh_model()
    others = [FeedState("block", "order", "total")]
    trainee = TorchTrainee(model, torch.optim.AdamW(model.parameters()), others=others)
    tensors = len(copy_of(trainee)) - len(trainee.content.values)
    expected = copy_of(trainee)[:tensors]
    torch.nn.init.zeros_(model[1].weight)
    load_state(trainee, initial, 0, 1, all_buffers=False)
    assert (copy_of(trainee)[:tensors] == expected).all()


def test_a_missing_index_of_one_rank_is_named(jobs):
    saved = newest(jobs / str(FEW) / "run" / "checkpoints")
    (saved / "index-00001.metadata").unlink()
    assert damage(saved).endswith("index-00001.metadata is missing")
