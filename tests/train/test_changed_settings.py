"""Settings that a script has changed are named, and win over a checkpoint's; the others do not."""

from __future__ import annotations

import msgspec
import pytest

torch = pytest.importorskip("torch")

from ftruntime.checkpoints import BadCheckpoint, Manifest  # noqa: E402
from ftruntime.checkpoints.catalogue import RECORDED, WITHDRAWN, durable  # noqa: E402
from ftruntime.checkpoints.runs import Run, last_saved, origin_of, read_run, write_run  # noqa: E402
from ftruntime.protocol.config import JobConfig, Origin, Timeouts  # noqa: E402
from ftruntime.protocol.errors import ConfigError  # noqa: E402
from ftruntime.train.checkpoints.changes import Kind, config_changes, listed, script_changes  # noqa: E402
from ftruntime.train.checkpoints.restore import copy_of  # noqa: E402
from ftruntime.train.checkpoints.script_settings import ScriptSettings  # noqa: E402
from ftruntime.train.state.trainee import TorchTrainee  # noqa: E402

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
    assert listed(changes) == "lr at step 10 from 0.1 to 0.01" and {c.kind for c in changes} == {Kind.UPDATE}


def test_each_changed_key_of_the_configuration_has_a_name_and_a_kind():
    new = JobConfig(replicas=3, checkpoint_every=5, timeouts=Timeouts(round=80.0), stragglers="name")
    assert [(str(change), change.kind) for change in config_changes(JobConfig(), new)] == [
        ("replicas from 12 to 3", Kind.STATE),
        ("save_every from 0 to 5", Kind.SHARED),
        ("timeouts.round from 60.0 to 80.0", Kind.SHARED),
        ("stragglers from 'ignore' to 'name'", Kind.OWN),
    ]


def test_without_a_store_the_latest_run_counts_and_not_the_highest_step(tmp_path):
    def save(root, number, step):
        write_run(tmp_path / root, "digest", Run(JobConfig(origin=Origin(number, (1,))), {}, number))
        path = tmp_path / root / f"step-{step}-abc"
        durable(path / RECORDED, msgspec.json.encode(Manifest(step, "abc", (step,))))
        return path

    assert last_saved(tmp_path) is None
    early, older, newest = save("a", 0, 90), save("b", 1, 9), save("b", 1, 40)
    for path in (newest, older, early):
        assert last_saved(tmp_path) == path
        (path / WITHDRAWN).touch()
    (tmp_path / "b/initial").mkdir()
    assert origin_of(last_saved(tmp_path)) == Origin(1, (1,))


@pytest.mark.parametrize(
    ("content", "error", "words"),
    [
        (b"", BadCheckpoint, "cannot be read"),
        (b"[1]", BadCheckpoint, "delete it"),
        (b'{"format": 2}', ConfigError, "newer"),
    ],
)
def test_a_damaged_or_newer_description_is_refused_by_name(tmp_path, content, error, words):
    (tmp_path / "settings-x.json").write_bytes(content)
    with pytest.raises(error, match=rf"settings-x\.json.*{words}"):
        read_run(tmp_path)
