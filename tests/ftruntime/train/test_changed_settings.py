"""Settings that a script has changed are named, and win over a checkpoint's; the others do not."""

import msgspec
import numpy as np
import pytest
import torch

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import RECORDED, WITHDRAWN, Seal, durable
from ftruntime.checkpoints.runs import Run, origin_of, read_run, write_run
from ftruntime.protocol.config import JobConfig, Origin, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.setting import Scope
from ftruntime.train.checkpoints.restore import copy_of
from ftruntime.train.runs.changes import config_changes, listed, script_changes
from ftruntime.train.runs.script_settings import ScriptSettings
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.resume.chosen import last_saved

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of")
schedulers = torch.optim.lr_scheduler
STEP = 7


def script(lr=0.1, decay=0.01, schedule=None, **state):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=decay)
    trainee = TorchTrainee(model, optimizer, schedule and schedule(optimizer), state={"own": state})
    return trainee, ScriptSettings(trainee, None, {})


def train(trainee, steps):
    """Return the options of the first parameter group after so many steps of the scheduler."""
    for _ in range(steps):
        for scheduler in trainee.schedulers:
            scheduler.step()
    trainee.content.commit()
    return trainee.optimizers.param_groups[0]


def resume(old, new):
    (saved, before), (trainee, settings) = old, new
    train(saved, STEP)
    trainee.place.load(trainee.state(), copy_of(saved))
    with settings.loading(before.values):
        trainee.installed()
    settings.impose({change.name for change in script_changes(before.values, settings.values)}, STEP)
    return trainee


def warm_up_then_cosine(optimizer, steps=20):
    parts = [
        schedulers.LinearLR(optimizer, 0.1, total_iters=3),
        schedulers.CosineAnnealingLR(optimizer, steps),
    ]
    return schedulers.SequentialLR(optimizer, parts, [3])


@pytest.mark.parametrize(
    ("old", "new", "lr"),
    [
        (warm_up_then_cosine, warm_up_then_cosine, 0.01),
        (warm_up_then_cosine, lambda o: warm_up_then_cosine(o, 40), 0.1),
        (lambda o: schedulers.LambdaLR(o, lambda s: s / 10),) * 2 + (0.01,),
        (
            lambda o: schedulers.LambdaLR(o, lambda s: 1 - s / 7),
            lambda o: schedulers.LambdaLR(o, lambda s: 1 - s / 14),
            0.1,
        ),
        (lambda o: schedulers.CosineAnnealingLR(o, STEP), lambda o: schedulers.StepLR(o, 4), 0.1),
        (lambda o: schedulers.CosineAnnealingLR(o, STEP), warm_up_then_cosine, 0.1),
        (lambda o: schedulers.MultiStepLR(o, [20]), lambda o: schedulers.MultiStepLR(o, [5]), 0.1),
        (lambda o: schedulers.OneCycleLR(o, 0.1, 20), lambda o: schedulers.OneCycleLR(o, 0.05, 30), 0.1),
    ],
)
def test_a_changed_schedule_continues_where_it_would_be_after_as_many_steps(old, new, lr):
    resumed = resume(script(schedule=old), script(lr, schedule=new))
    plain = script(lr, schedule=new)[0]
    train(plain, STEP)
    for steps in (0, 2):
        found, wanted = train(resumed, steps), train(plain, steps)
        assert (found["lr"], found["betas"]) == (wanted["lr"], wanted["betas"])


def by_hand(make, lr=0.1):
    """Return a script that keeps its scheduler in ``state``, and that scheduler."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr)
    scheduler = make(optimizer)
    trainee = TorchTrainee(model, optimizer, state={"scheduler": scheduler})
    return (trainee, ScriptSettings(trainee, None, {})), scheduler


@pytest.mark.parametrize(
    ("new", "lr", "wanted"),
    [
        (lambda o: schedulers.CosineAnnealingLR(o, 3), 0.1, 0.0),
        (lambda o: schedulers.CosineAnnealingLR(o, 6), 0.1, 0.05),
        (lambda o: schedulers.CosineAnnealingLR(o, 6), 0.05, 0.025),
        (lambda o: schedulers.StepLR(o, 2), 0.1, 0.01),
        (schedulers.ReduceLROnPlateau, 0.1, 0.1),
    ],
)
def test_a_changed_scheduler_that_steps_once_an_epoch_continues_at_its_epoch(new, lr, wanted):
    old, scheduler = by_hand(lambda o: schedulers.CosineAnnealingLR(o, 3))
    for _ in range(3):
        scheduler.step()
    assert resume(old, by_hand(new, lr)[0]).optimizers.param_groups[0]["lr"] == pytest.approx(wanted)


def test_a_key_that_the_script_adds_to_its_state_has_the_scripts_value():
    old = script(seen=0)
    old[0].content.objects[0].target["seen"] = 7
    assert resume(old, script(seen=0, best=9.0)).content.objects[0].target == {"seen": 7, "best": 9.0}


def test_the_scripts_references_into_its_state_stay_valid_when_a_state_is_loaded():
    def made():
        average = torch.zeros(1, 2, 2, 2).to(memory_format=torch.channels_last)
        own = {"counts": np.zeros(2), "history": [], "inner": {"best": 0}, "averages": [average]}
        return script(**own), average, *own.values()

    old, average, counts, history, inner, _ = made()
    average += 1
    counts += 2
    history.append(3)
    inner["best"] = 4
    new, average, counts, history, inner, averages = made()
    state = resume(old, new).content.objects[0].target
    assert (average.sum(), counts.tolist(), history, inner) == (8, [2, 2], [3], {"best": 4})
    assert averages[0] is average
    assert all(a is b for a, b in zip(state.values(), (counts, history, inner, averages), strict=True))


def test_an_object_that_an_update_has_replaced_is_not_overwritten_by_a_load():
    constant = [0]
    old, new = (script(best=both, last=both) for both in ([0], constant))
    old[0].content.objects[0].target["last"] = [5]
    (loaded,) = resume(old, new).content.objects
    assert loaded.target == {"best": [0], "last": [5]} and loaded.target["best"] is constant
    assert loaded.values == old[0].content.objects[0].values


def test_a_chain_that_steps_once_an_epoch_is_replayed_by_its_own_count():
    def chain(optimizer):
        return schedulers.ChainedScheduler([schedulers.ExponentialLR(optimizer, 0.5)])

    old, scheduler = by_hand(chain)
    scheduler.step()
    assert resume(old, by_hand(chain, 0.2)[0]).optimizers.param_groups[0]["lr"] == 0.1


def test_a_plateau_keeps_its_state_and_its_rate_when_the_warm_up_changes():
    def made(warm_up):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        first = warm_up(optimizer, 0.5, total_iters=2)
        plateau = schedulers.ReduceLROnPlateau(optimizer, patience=0)
        trainee = TorchTrainee(model, optimizer, first, state={"plateau": plateau})
        return (trainee, ScriptSettings(trainee, None, {})), plateau

    old, plateau = made(schedulers.LinearLR)
    plateau.step(1.0)
    plateau.step(2.0)
    new, plateau = made(schedulers.ConstantLR)
    assert resume(old, new).optimizers.param_groups[0]["lr"] == pytest.approx(0.01) and plateau.best == 1.0


@pytest.mark.parametrize("rates", [np.array([0.5]), torch.tensor([0.5]), torch.tensor(0.5), (0.5,)])
def test_a_rate_function_may_return_an_array(rates):
    trainee = script()[0]
    assert ScriptSettings(trainee, lambda step: rates, {}).values["lr at step 10"] == "0.5"
    trainee.optimizers.set_rates(rates)
    assert trainee.optimizers.param_groups[0]["lr"] == 0.5
    with pytest.raises(ConfigError, match="lr= returns None"):
        trainee.optimizers.set_rates(None)


def test_values_that_training_has_moved_stay_unless_the_script_changes_them():
    old = script(best=9.0, patience=3)
    old[0].optimizers.param_groups[0]["lr"] = 0.05
    old[0].content.objects[0].target["best"] = 1.5
    resumed = resume(old, script(decay=0.2, best=9.0, patience=5))
    group = resumed.optimizers.param_groups[0]
    assert (group["lr"], group["weight_decay"]) == (0.05, 0.2)
    assert resumed.content.objects[0].target == {"best": 1.5, "patience": 5}


def test_a_schedule_that_ends_before_the_checkpoint_is_refused():
    old, new = (script(schedule=lambda o, n=n: schedulers.OneCycleLR(o, 0.1, n)) for n in (20, 4))
    with pytest.raises(ConfigError, match="does not reach step 7"):
        resume(old, new)


def test_an_edited_rate_function_is_named_at_its_first_sampled_difference():
    trainee = script()[0]
    old = ScriptSettings(trainee, lambda step: ([0.1] * 500)[step], {})
    new = ScriptSettings(trainee, lambda step: 0.1 if step < 5 else 0.01, {})
    changes = script_changes(old.values, new.values)
    assert listed(changes) == "lr at step 10 from 0.1 to 0.01" and {c.kind for c in changes} == {Scope.UPDATE}


def test_each_changed_key_of_the_configuration_has_a_name_and_a_kind():
    new = JobConfig(replicas=3, checkpoint_every=5, timeouts=Timeouts(round=80.0), stragglers="name")
    assert [(str(change), change.kind) for change in config_changes(JobConfig(), new)] == [
        ("replicas from 12 to 3", Scope.STATE),
        ("save_every from 0 to 5", Scope.SHARED),
        ("timeouts.round from 60.0 to 80.0", Scope.SHARED),
        ("stragglers from 'ignore' to 'name'", Scope.OWN),
    ]


def test_without_a_store_the_latest_run_counts_and_not_the_highest_step(tmp_path):
    def save(root, number, step):
        write_run(tmp_path / root, "digest", Run(JobConfig(origin=Origin(number, (1,))), {}, number))
        path = tmp_path / root / f"step-{step}-abc"
        durable(path / RECORDED, msgspec.json.encode(Seal(step, "abc", (step,))))
        return path

    assert last_saved(tmp_path) is None
    early, older, latest = save("a", 0, 90), save("b", 1, 9), save("b", 1, 40)
    for path in (latest, older, early):
        assert last_saved(tmp_path) == path
        (path / WITHDRAWN).touch()
    (tmp_path / "b/initial").mkdir()
    assert origin_of(last_saved(tmp_path)) == Origin(1, (1,))


@pytest.mark.parametrize(
    ("content", "error", "words"),
    [
        (b"", BadCheckpoint, "cannot be read"),
        (b"[1]", BadCheckpoint, "delete it"),
        (b'{"format": 9}', ConfigError, "newer"),
    ],
)
def test_a_damaged_or_newer_description_is_refused_by_name(tmp_path, content, error, words):
    (tmp_path / "settings-x.json").write_bytes(content)
    with pytest.raises(error, match=rf"settings-x\.json.*{words}"):
        read_run(tmp_path)
