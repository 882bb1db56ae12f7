"""A saved job takes new objects, thawed layers and other groups. Each refusal's advice leads on."""

import re
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, OneCycleLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.checkpoints.catalogue import recorded, step_in
from ftruntime.train.checkpoints import restore
from tests.ftruntime.launch.edited_jobs import launch
from tests.processes import ROOT, Processes

from . import edited
from .alone import await_storage
from .edited import Counting, Made, PlainLoop, Script, assert_same

pytestmark = pytest.mark.slow
FROZEN, THAWED = Script(), Script(is_thawed=True)
SGD = torch.optim.SGD
AMSGRAD = partial(torch.optim.AdamW, amsgrad=True)
WITHOUT_NAMES = "4c5e04eb"  # the last such release


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Train in this process, each time from the newest checkpoint."""
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path))
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)

    def train(*arguments, **options):
        vars(threading.main_thread()).pop("_fthsdp_process", None)  # each start is a new process
        if saved := recorded(tmp_path):
            monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(max(saved, key=step_in)))
        try:
            return edited.train(*arguments, **options)[0]
        finally:
            await_storage()

    return train


@pytest.fixture(params=["with names", "before format 7"])
def any_format(request, monkeypatch):
    if request.param != "with names":
        read = restore._read_values
        monkeypatch.setattr(restore, "_read_values", lambda *where: (read(*where)[0], None))


def follow(train, *scripts):
    plain = PlainLoop()
    for turn, script in enumerate(scripts, 1):
        assert_same(train(script, 2 * turn), plain.train(script, 2 * turn), script)


def warnings(capfd):
    return [line.partition("] ")[2] for line in capfd.readouterr().err.splitlines() if "WARNING" in line]


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        ("counts", "best counts ema", ["lacks best", "lacks ema.*begins at the script's weights"]),
        ("best counts ema", "counts", ["no longer has best", "no longer has ema"]),
        ("best counts ema", "counts shadow worst_loss", ["shadow takes .* ema", "worst_loss takes .* best"]),
        ("best counts", "counts ema", ["lacks ema", "no longer has best"]),
        ("best", "ema worst_loss", ["lacks ema", "worst_loss takes .* best"]),
        ("best counts ema", "best counts ema", []),
    ],
)
def test_objects_come_go_and_change_their_names(before, after, said, train, any_format, capfd):
    schedule = partial(StepLR, step_size=3)
    follow(train, *(Script(tuple(names.split()), schedule=schedule) for names in (before, after)))
    lines = warnings(capfd)
    assert len(lines) == len(said) and all(map(re.search, said, lines)), lines


def test_objects_with_equal_keys_keep_their_own_values_beside_empty_ones(train, any_format):
    def state(*names):
        empty = {"a.log": {}, "amp": torch.amp.GradScaler("cpu", enabled=False)}
        return empty | {name: {"value": torch.tensor(float(ord(name) * len(names)))} for name in names}

    train(FROZEN, 2, state=state("b", "d"))
    train(FROZEN, 4, state=(later := state("a", "b", "c", "d")))
    assert [later[name]["value"] for name in "abcd"] == [97 * 4, 98 * 2, 99 * 4, 100 * 2]


def test_a_new_object_that_holds_the_model_does_not_reset_it(train, monkeypatch):
    expected, made = PlainLoop().train(FROZEN, 4), Made(FROZEN)
    train(FROZEN, 2)
    monkeypatch.setattr(edited, "Made", lambda script: made)
    assert_same(train(FROZEN, 4, state={"ema": torch.nn.ModuleDict({"online": made.model})}), expected)


def test_an_average_gains_the_tensors_of_thawed_layers_and_loses_others(train, capfd):
    train(FROZEN, 2, state={"mean": {"head": torch.ones(2), "old": torch.ones(1)}})
    train(THAWED, 4, state={"mean": (mean := {"backbone": torch.zeros(4), "head": torch.zeros(2)})})
    assert {key: one.sum() for key, one in mean.items()} == {"backbone": 0, "head": 2}
    assert any("lacks mean.backbone," in line for line in warnings(capfd))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"groups": "trained", "optimizer": torch.optim.NAdam},
        {"groups": "each", "schedule": partial(CosineAnnealingLR, T_max=9)},
        {"groups": "each", "schedule": lambda one: LambdaLR(one, partial(pow, 0.9))},
        {"groups": "each", "optimizer": Counting},
        {"optimizer": Counting},
        {"optimizer": partial(torch.optim.Adagrad, initial_accumulator_value=0.1)},
        {"optimizer": partial(torch.optim.SGD, momentum=0.9, dampening=0.5)},
    ],
)
def test_thawed_layers_begin_with_fresh_optimizer_state_and_may_freeze_again(options, train, capfd):
    follow(train, FROZEN._replace(**options), THAWED._replace(**options), FROZEN._replace(**options))
    (line,) = warnings(capfd)
    assert "backbone.bias, backbone.weight" in line and "head" not in line


def test_a_new_group_leaves_a_rate_that_training_has_lowered(train, monkeypatch):
    for until, script in ((2, FROZEN), (4, THAWED)):
        made = Made(script._replace(groups="each"))
        plateau = ReduceLROnPlateau(made.optimizer, patience=0)
        made.updated = lambda loss, until=until, plateau=plateau: until == 2 and plateau.step(1.0)
        monkeypatch.setattr(edited, "Made", lambda script, made=made: made)
        train(script, until, state={"plateau": plateau})
    assert [group["lr"] for group in made.optimizer.param_groups] == pytest.approx([0.01, 0.005])


@pytest.mark.parametrize(
    ("edited_groups", "is_lowered", "said"),
    [
        ((), True, ""),
        ((13,), False, ""),
        ((13,), True, "checkpoint's value"),
        (range(14), True, "script's value"),
    ],
    ids=["no edit", "an edit", "a hidden edit of a lowered rate", "an edit of all lowered rates"],
)
def test_a_new_group_tells_edits_among_more_rates_than_the_settings_show(
    edited_groups, is_lowered, said, train, monkeypatch, capfd
):
    first = [0.01 / (at + 3.3) for at in range(14)]
    second = [rate * (3 if at in edited_groups else 1) for at, rate in enumerate(first)]
    for until, rates in ((2, first), (3, [*second, 0.5])):
        made = Made(FROZEN)
        made.model["more"] = more = torch.nn.ParameterList(torch.ones(1) for _ in range(14))
        more[-1].requires_grad_(until == 3)
        groups = zip([made.model.head.parameters(), *([one] for one in more)], rates, strict=False)
        made.optimizer = torch.optim.SGD(
            [{"params": params, "lr": rate} for params, rate in groups], momentum=0.9
        )
        made.loss = lambda number, made=made: Made.loss(made, number) + sum(made.model.more).sum()
        plateau = ReduceLROnPlateau(made.optimizer, factor=0.5, patience=0)
        made.updated = lambda loss, until=until, plateau=plateau: (
            is_lowered and until == 2 and plateau.step(1.0)
        )
        monkeypatch.setattr(edited, "Made", lambda script, made=made: made)
        train(FROZEN, until, state={"plateau": plateau})
    keeps = is_lowered and said != "script's value"
    expected = [rate / 2 for rate in first] if keeps else second
    assert [group["lr"] for group in made.optimizer.param_groups] == pytest.approx([*expected, 0.5])
    lines = [line for line in warnings(capfd) if "does not show" in line]
    assert len(lines) == bool(said) and all(said in line for line in lines)


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        (
            Script(optimizer=SGD),
            Script(optimizer=SGD, is_thawed=True),
            "thaws backbone.bias, backbone.weight,",
        ),
        (FROZEN, Script(optimizer=SGD), "not keep all .* for head.bias, head.weight,"),
        (Script(optimizer=AMSGRAD), FROZEN, "not keep all .* for head.bias, head.weight,"),
        (Script(optimizer=SGD), FROZEN, "no optimizer state for head.bias, head.weight,"),
    ],
    ids=["thawed under SGD", "SGD after Adam", "without amsgrad", "Adam after SGD"],
)
def test_an_edit_that_needs_no_stored_optimizer_state_names_the_layers(before, after, said, train, capfd):
    train(before, 2)
    train(after, 3)
    (line,) = warnings(capfd)
    assert re.search(said, line)


@pytest.mark.parametrize("options", [{}, {"lr": lambda step: 0.3}])
def test_the_warning_for_a_removed_scheduler_names_only_a_rate_that_is_used(options, train, capfd):
    train(Script(schedule=lambda one: LambdaLR(one, lambda step: step / 10)), 2)
    train(FROZEN, 3, **options)
    (line,) = warnings(capfd)
    assert re.findall(r"rate stays (\S+)", line) == ([] if options else ["0.05"])


def test_a_new_scheduler_goes_on_at_the_jobs_step(train):
    follow(train, FROZEN, Script(schedule=partial(CosineAnnealingLR, T_max=5)))


class Meter:
    def __init__(self, key):
        self.key, self.value = key, 0

    def state_dict(self):
        return {self.key: self.value}

    def load_state_dict(self, state):
        self.value = state[self.key]


REFUSALS = {  # the first start, the refused one, the words of the advice, and the start that follows it
    "another optimizer": ({}, {"script": Script(optimizer=torch.optim.RMSprop)}, "optimizer as it was", {}),
    "amsgrad": ({}, {"script": Script(optimizer=AMSGRAD)}, "max_exp_avg_sq.*optimizer as it was", {}),
    "an object's shape": (
        {"state": {"mean": {"x": torch.ones(2)}}},
        {"state": {"mean": {"x": torch.ones(3)}}},
        r"mean.x was \[2\] and is \[3\].*another name",
        {"state": {"wider": {"x": torch.ones(3)}}},
    ),
    "an object's keys": (
        {"state": {"meter": Meter("sum")}},
        {"state": {"meter": Meter("total")}},
        "meter needs the key 'total'.*another name",
        {"state": {"totals": Meter("total")}},
    ),
    "room": (
        {"state": {"log": {"text": "x" * 9000}}},
        {"state": {"log": {"text": ""}}, "values_bytes": 4000},
        r"values_bytes=9\d\d\d or more",
        {"state": {"log": {"text": ""}}, "values_bytes": 10000},
    ),
    "a short schedule": (
        {},
        {"script": Script(schedule=partial(OneCycleLR, max_lr=0.1, total_steps=1))},
        "does not reach step 2",
        {"script": Script(schedule=partial(OneCycleLR, max_lr=0.1, total_steps=9))},
    ),
    "a finished job": ({}, {"until": 2, "lr": lambda step: 0.1}, "raise until", {"lr": lambda step: 0.1}),
}


@pytest.mark.parametrize(("first", "refused", "advice", "advised"), REFUSALS.values(), ids=REFUSALS)
def test_the_advice_of_a_refusal_leads_to_a_job_that_trains(first, refused, advice, advised, train):
    before = train(**{"script": FROZEN, "until": 2} | first)
    with pytest.raises(ConfigError, match=advice) as refusal:
        train(**{"script": FROZEN, "until": 4} | refused)
    assert not re.search("damaged|forget", str(refusal.value))
    after = train(**{"script": FROZEN, "until": 4} | advised)
    assert not torch.equal(after["weights"]["head.bias"], before["weights"]["head.bias"])


def test_a_branch_with_a_larger_model_is_told_the_tensor(train, monkeypatch):
    train(FROZEN, 2)
    made = Made(FROZEN)
    made.model["more"] = torch.nn.Linear(1, 1).requires_grad_(False)
    with (
        monkeypatch.context() as patch,
        pytest.raises(ConfigError, match=r"more\.bias was absent") as refusal,
    ):
        patch.setattr(edited, "Made", lambda script: made)
        train(FROZEN, 4)
    assert refusal.value.is_final and "damaged" not in str(refusal.value)
    assert_same(train(FROZEN, 4), PlainLoop().train(FROZEN, 4))


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_another_optimizer_ends_at_the_first_start_and_trains_from_exported_weights(tmp_path, capfd):
    first = launch(tmp_path / "run", FROZEN, 2)
    capfd.readouterr()
    assert launch(tmp_path / "run", Script(optimizer=AMSGRAD), 4, tries=5) is None
    said = capfd.readouterr().err
    assert said.count(": running") == 1 and "export the checkpoint's weights" in said, said
    assert not re.search("damaged|forget", said)
    made = Made(Script(optimizer=AMSGRAD))
    dcp.load({"model": made.model.state_dict()}, checkpoint_id=recorded(tmp_path / "run/checkpoints")[0])
    assert_same(made.result(), first)
    job = Trainer(made.model, made.optimizer, DataLoader(range(9)))
    for step in job.steps(1):
        for _ in step:
            step.backward(made.loss(2))
    assert job.step == 1


def test_other_data_trains_in_a_branch_whose_steps_count_on(tmp_path, capfd):
    other, base = {"data": DataLoader(range(500))}, tmp_path / "run/checkpoints"
    launch(tmp_path / "run", FROZEN, 2)
    assert launch(tmp_path / "run", FROZEN, 4, trainer=other) is None
    assert "in another folder, perhaps with a checkpoint of this (--begin-with)" in capfd.readouterr().err
    assert launch(tmp_path / "branch", FROZEN, 1, trainer=other, begin_with=base) is None
    assert "write until=3" in capfd.readouterr().err
    found = launch(tmp_path / "branch", FROZEN, 3, trainer=other, begin_with=base)
    assert_same(found, PlainLoop().train(FROZEN, 3))


def thaw_in_step_3(step, made):
    if step.number >= 3 and not made.model.backbone.weight.requires_grad:
        made.model.backbone.requires_grad_(True)


@pytest.mark.parametrize(
    ("options", "size"),
    [({}, {}), ({"objects": ("ema",)}, {"replicas": 3}), ({"is_sharded": True}, {"ranks": 2})],
    ids=["one replica", "three replicas", "FSDP2"],
)
def test_thawing_in_the_loop_names_the_step_from_which_its_advice_continues(options, size, tmp_path, capfd):
    frozen, plain = FROZEN._replace(**options), PlainLoop()
    assert launch(tmp_path / "run", frozen, 6, in_step=thaw_in_step_3, **size) is None
    assert "it then continues from step 3" in capfd.readouterr().err
    plain.train(frozen, 3)
    thawed = frozen._replace(is_thawed=True, groups="each", objects=("ema", "best"))
    assert_same(launch(tmp_path / "run", thawed, 6, in_step=thaw_in_step_3, **size), plain.train(thawed, 6))
    assert capfd.readouterr().err.count("backbone.weight") == 1


def test_a_group_that_is_added_in_the_loop_continues_from_the_last_checkpoint(train, tmp_path):
    def add_group(step, made):
        if step.number == 3:
            while not recorded(tmp_path):
                pass
            made.optimizer.add_param_group({"params": made.model.backbone.requires_grad_().parameters()})

    with pytest.raises(ConfigError, match="from step 2, set FTHSDP_BEGIN_WITH") as refusal:
        train(Script(groups="each"), 6, add_group, save_every=2)
    assert recorded(tmp_path) == list(Path("/").glob(str(refusal.value).rpartition(" /")[2]))
    plain, thawed = PlainLoop(), Script(groups="each", is_thawed=True)
    plain.train(Script(groups="each"), 2)
    assert_same(train(thawed, 4), plain.train(thawed, 4))


def test_a_requeued_first_stage_costs_the_second_neither_its_average_nor_its_moments(tmp_path, capfd):
    plain, second = PlainLoop(), Script(("ema",), is_thawed=True, groups="each")
    launch(tmp_path / "run", FROZEN, 2)
    launch(tmp_path / "run", second, 9, stop_at=4)
    assert launch(tmp_path / "run", FROZEN, 2) is not None
    assert "ema, so the checkpoint's values of it are dropped if it trains a step" in capfd.readouterr().err
    plain.train(FROZEN, 2)
    assert_same(launch(tmp_path / "run", second, 9), plain.train(second, 9))


def test_a_schedule_that_has_ended_is_refused_only_if_a_step_is_left(tmp_path, capfd):
    first = Script(schedule=partial(OneCycleLR, max_lr=0.1, total_steps=2, cycle_momentum=False))
    second = Script(schedule=partial(CosineAnnealingLR, T_max=9))
    for folder in (tmp_path / "plain", tmp_path / "run"):
        launch(folder, first, 2)
    launch(tmp_path / "run", second, 9, stop_at=4)
    capfd.readouterr()
    assert launch(tmp_path / "run", first, 9, tries=5) is None
    said = capfd.readouterr().err
    assert said.count(": running") == 1 and "the changed schedule does not reach" in said, said
    assert launch(tmp_path / "run", first, 2) is not None
    assert_same(launch(tmp_path / "run", second, 9), launch(tmp_path / "plain", second, 9))


def test_a_job_of_the_last_release_without_names_gains_an_average_and_thaws_its_backbone(tmp_path):
    command = ["git", "archive", "--prefix=released/", WITHOUT_NAMES, "fthsdp", "ftruntime"]
    if (archive := subprocess.run(command, cwd=ROOT, capture_output=True, check=False)).returncode:
        pytest.skip(f"needs a clone that has the commit {WITHOUT_NAMES}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    first = Script(("best", "counts"), groups="each")
    (tmp_path / "train.py").write_text(
        Path(edited.__file__).read_text() + f"train(Script({first.objects}, groups='each'), 2)"
    )
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=1", "--", "train.py", PYTHONPATH=str(tmp_path / "released"))
        assert job.statuses() == [0], job.output
    assert '"format":6' in next(tmp_path.glob("run/checkpoints/*/step-2-*/format.json")).read_text()
    plain, second = PlainLoop(), first._replace(objects=("counts", "ema", "worst_loss"), is_thawed=True)
    plain.train(first, 2)
    assert_same(launch(tmp_path / "run", second, 4), plain.train(second, 4))
