"""A job in a launcher's folder refuses another experiment, and may be repeated, extended or exported."""

import atexit
import os
import re
import shutil
import signal
import sys
import time
from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.checkpoints.catalogue import recorded, step_in
from ftruntime.launch.job import LaunchedJob, Options
from tests.ftruntime.forked_jobs import Forked, run_job

WARNING = "no step is trained"


def train(until=3, rate=0.1, seed=1, period=0, foreach=None, breaks=False, stops=False, own=None, **options):
    torch.manual_seed(seed)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), rate, foreach=foreach)
    scheduler = CosineAnnealingLR(optimizer, period) if period else None
    objects = [one for one in (model, optimizer, scheduler) if one is not None]
    for one, state in zip(objects, own or (), strict=False):
        one.load_state_dict(state)
    job = Trainer(model, optimizer, DataLoader(torch.ones(8, 1), 2), scheduler=scheduler, **options)
    for step in job.steps(99 if breaks or stops else until):
        if breaks and step.number >= until:
            break
        for x in step:
            step.backward(model(x).square().mean())
        if stops and step.number + 1 >= until:
            job.stop()
    if own is not None:
        own[:] = [one.state_dict() for one in objects]
    return model.weight.item()


def files_in(place, pattern="*"):
    return {one: one.is_dir() or one.read_bytes() for one in place.rglob(pattern)}


@pytest.fixture
def finish(tmp_path, monkeypatch):
    def finish(**settings):
        monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path))
        model = train(**settings)
        monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("*/step-*"))))
        return model

    return finish


@pytest.mark.parametrize(
    ("first", "change"),
    [
        ({}, {"rate": 0.2}),
        ({}, {"lr": lambda step: 0.2}),
        ({"period": 3}, {"period": 6}),
        ({"until": None, "epochs": 1}, {"rate": 0.2}),
    ],
)
def test_other_rates_are_refused(first, change, finish):
    finish(**first)
    with pytest.raises(ConfigError, match="--folder"):
        train(**first | change)


@pytest.mark.parametrize(
    "change", [{}, {"seed": 2}, {"max_norm": 0.1}, {"foreach": False}, {"breaks": True, "rate": 0.2}]
)
def test_other_differences_get_one_warning(change, finish, capfd):
    assert finish() == train(**change)
    assert capfd.readouterr().err.count(WARNING) == bool(change)


def test_a_schedule_that_reads_the_clock_may_be_repeated(finish):
    def rate(step):
        return 0.1 / (1 + time.perf_counter() - began_s)

    began_s = time.perf_counter()
    assert finish(lr=rate) == train(lr=rate)


@pytest.mark.parametrize(("schedule", "seed"), [({"period": 5}, 2), ({"lr": lambda step: 0.2}, 1)])
def test_a_script_that_loads_its_own_checkpoint_may_be_repeated(schedule, seed, finish):
    own = []
    assert finish(own=own, **schedule) == train(own=own, seed=seed, **schedule)


@pytest.mark.parametrize(("rate", "warnings"), [(0.1, 0), (0.2, 1)])
def test_a_job_that_stops_itself_again_is_told_if_it_differs(rate, warnings, finish, capfd):
    finish(stops=True)
    train(stops=True, rate=rate)
    assert capfd.readouterr().err.count("the earlier launch's") == warnings


@pytest.mark.parametrize(
    ("first", "second"),
    [({"until": 2}, {"until": 3}), ({"until": None, "epochs": 1}, {"until": None, "epochs": 2})],
)
def test_an_earlier_stage_with_another_rate_trains_nothing_and_says_so(first, second, finish, capfd):
    assert finish(**second, rate=0.01) == train(**first)
    assert capfd.readouterr().err.count(WARNING) == 1


def count_updates(folder, until, replicas=1, rate=1.0, ends=None, has_schedule=False, **options):
    """Return the updates in the exported model. ``ends`` is a signal that the job gets in its step 4."""

    def main():
        atexit._clear()
        model = torch.nn.ParameterDict({"updates": torch.zeros(1)})
        optimizer = torch.optim.SGD(model.parameters(), rate)
        scheduler = CosineAnnealingLR(optimizer, until, eta_min=rate) if has_schedule else None
        job = Trainer(model, optimizer, DataLoader(range(999)), scheduler=scheduler, **options)
        for step in job.steps(until):
            if step.number == 4 and ends:
                while ends == signal.SIGKILL and not recorded(folder / "checkpoints"):
                    time.sleep(0.05)
                os.kill(os.getppid() if ends == signal.SIGTERM else os.getpid(), ends)
            time.sleep(0.1 * (bool(ends) and step.number >= 4))
            for _ in step:
                step.backward(-model["updates"].sum() / rate)
        if job.is_main:
            (folder / "model").write_text(str(round(model["updates"].item())))

    (folder / "model").unlink(missing_ok=True)
    given = Options((__file__,), replicas, folder=folder, tries=1, rest=0.0)
    succeeded = LaunchedJob(given, partial(Forked, main)).run()
    assert succeeded or ends
    return (
        max(map(step_in, recorded(folder / "checkpoints"))) if ends else int((folder / "model").read_text())
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"replicas": 3, "batch": "constant"}, {"has_schedule": True}],
    ids=["one replica", "three replicas", "a schedule that ends at until"],
)
def test_a_stopped_job_whose_until_is_its_saved_step_trains_nothing(options, tmp_path):
    saved = count_updates(tmp_path, 500, ends=signal.SIGTERM, **options)
    assert count_updates(tmp_path, saved, **options) == count_updates(tmp_path, saved, **options) == saved
    assert count_updates(tmp_path, saved + 2, **options) == saved + 2


@pytest.mark.slow
@pytest.mark.parametrize("save_last", [True, False])
def test_a_killed_job_whose_until_is_its_saved_step_goes_back_to_that(save_last, tmp_path):
    saved = count_updates(tmp_path, 500, ends=signal.SIGKILL, save_every=3, save_last=save_last)
    assert count_updates(tmp_path, 3, save_every=3, save_last=save_last) == 3 == saved


@pytest.mark.slow
@pytest.mark.parametrize("rate", [1.0, 0.5])
def test_a_script_of_two_stages_is_requeued_in_the_second(rate, tmp_path, capfd):
    assert count_updates(tmp_path, 2) == 2
    saved = count_updates(tmp_path, 40, rate=rate, ends=signal.SIGTERM)
    for reached in (saved, 40):
        # With one rate, both stages are one experiment, which takes the lower ``until`` for its end.
        stored = partial(files_in, tmp_path / "checkpoints", "keep-*" if rate == 1 else "*")
        before = stored()
        capfd.readouterr()
        assert count_updates(tmp_path, 2) == reached
        assert capfd.readouterr().err.count(WARNING) == 1 and stored() == before
        assert count_updates(tmp_path, 40, rate=rate) == 40


@pytest.mark.slow
def test_another_rate_for_an_ended_phase_is_refused_unless_a_later_phase_trains(tmp_path):
    def launch(rate, until):
        run_job(lambda: (train(rate=rate), train(until, seed=2)), 1, tmp_path, replicas=1)
        return (tmp_path / "output").read_text().count("lr from 0.1 to 0.2")

    assert launch(0.1, 3) == 0
    with pytest.raises(SystemExit, match=r"lr from 0.1 to 0.2 would train nothing.*--folder"):
        launch(0.2, 3)
    assert launch(0.2, 4) == 1


@pytest.mark.slow
def test_a_finished_job_is_exported_by_fewer_ranks_and_later_gets_a_second_phase(tmp_path):
    def main(phases):
        weights = [train(seed=seed) for seed in range(1, 1 + phases)]
        (tmp_path / "model").write_text(repr(weights))

    def launch(ranks, phases=1):
        run_job(partial(main, phases), ranks, tmp_path, replicas=1)
        return (tmp_path / "model").read_text()

    first, before = launch(2), files_in(tmp_path / "checkpoints")
    assert before and launch(1) == first and files_in(tmp_path / "checkpoints") == before
    assert launch(1, phases=2) == repr([float(first[1:-1])] * 2)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_refused_launch_changes_nothing_that_is_stored(replicas, tmp_path, capfd):
    folder, volume, export = tmp_path / "run", tmp_path / "volume", tmp_path / "model"

    def launch(*arguments, replicas=replicas, **settings):
        """Return the exported model, or None after a refusal, and the number of warnings."""

        def main():
            atexit._clear()
            sys.argv[1:] = arguments
            try:
                export.write_text(str(train(**settings)))
            except ConfigError:
                sys.excepthook(*sys.exc_info())

        export.unlink(missing_ok=True)
        options = Options((__file__, *arguments), replicas, folder=folder, checkpoints=str(volume), tries=1)
        succeeded = LaunchedJob(options, partial(Forked, main)).run()
        said = capfd.readouterr().err
        assert succeeded == export.exists() and (succeeded or "--folder" in said), said
        assert "made no fthsdp.Trainer" not in said
        return float(export.read_text()) if succeeded else None, said.count(WARNING)

    def stored():
        paths = [*volume.rglob("*"), *folder.glob("journals/*.json")]
        paths = [one for one in paths if not one.name.startswith("history-")]
        # In job.json, that setting is of whichever replica has written last.
        return {one: one.is_dir() or re.sub(rb'"replaces":".*?",', b"", one.read_bytes()) for one in paths}

    def runs():
        """A launch with a new folder notes its id, and its replicas meet in ``starts``."""
        return {run: files_in(run) for run in volume.iterdir() if run.is_dir() and run.name != "starts"}

    first, _ = launch()
    before = stored()
    assert launch("--fast", rate=0.2) == launch(lr=lambda step: 0.2) == (None, 0)
    assert launch("--output") == launch(seed=2) == (None, 0)
    assert launch() == (first, 0) and stored() == before
    if replicas == 1:
        assert launch(replicas=2, rate=0.2) == (first, 1)
        assert launch(config={"timeouts": {"lease": 777}}) == (first, 0)
        assert stored() == before and launch() == (first, 0)
        shutil.rmtree(folder)
        assert launch(rate=0.2) == (None, 0)
        before = runs()
        assert launch(replicas=2) == (first, 1) and runs() == before
    assert launch(until=4, rate=0.2) == (pytest.approx(0.6 * first), 0)
    assert launch(until=4, rate=0.2) == (pytest.approx(0.6 * first), 0)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", ["1", "2", "2-1"])
def test_an_extended_job_restarts_although_its_script_changes_weights_before_the_loop(ranks, tmp_path):
    def main(until, rate):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        job = Trainer(model, torch.optim.SGD(model.parameters(), rate), DataLoader(torch.ones(8, 1), 2))
        model.weight.data.clamp_(min=0.9)
        for step in job.steps(until):
            for x in step:
                step.backward(model(x).square().mean())
        if job.is_main:
            (tmp_path / "model").write_text(str(model.weight.item()))

    for until, rate, weight in ((1, 0.1, 0.8), (2, 0.2, 0.9 * 0.6), (3, 0.2, 0.9 * 0.6**2)):
        run_job(partial(main, until, rate), int(ranks[0 if until == 1 else -1]), tmp_path, replicas=1)
        assert float((tmp_path / "model").read_text()) == pytest.approx(weight)


@pytest.fixture
def launch(tmp_path, capfd):
    """Launches ``--steps N`` and further words, and returns the exported weight, or what a refusal says."""

    def launch(steps, *words, is_default=True, fails=None, given=None):
        def main():
            atexit._clear()
            sys.argv[1:] = ["--steps", str(steps), *words]
            try:
                weight = train(steps, stops=fails == "in the loop")
            except ConfigError:
                sys.excepthook(*sys.exc_info())
            assert fails != "in the export"
            (tmp_path / "model").write_text(str(weight))

        (tmp_path / "model").unlink(missing_ok=True)
        options = Options(
            (__file__,), folder=tmp_path / "run", begin_with=given, tries=1, is_default_folder=is_default
        )
        has_succeeded = LaunchedJob(options, partial(Forked, main)).run()
        return round(float((tmp_path / "model").read_text()), 4) if has_succeeded else capfd.readouterr().err

    return launch


@pytest.mark.slow
def test_the_default_folder_continues_an_unfinished_job_of_another_experiment_only_if_it_is_named(launch):
    assert launch(1, fails="in the loop") == 0.8
    assert "add --folder" in launch(2, "--penalty", "2")
    assert launch(2, "--penalty", "2", is_default=False) == 0.64


@pytest.mark.slow
def test_a_finished_job_is_extended_or_exported_but_not_passed_off(launch, tmp_path):
    assert "AssertionError" in launch(1, "--out", "missing/a.pt", fails="in the export")
    assert "would train nothing" in launch(1, "--out", "missing/a.pt", "--penalty", "2")
    assert launch(1, "--out", "b.pt") == 0.8
    assert "would train nothing" in launch(1, "--out", "c.pt")
    assert launch(1, "--out", "c.pt", given=next(tmp_path.glob("run/checkpoints/*/step-1-*"))) == 0.8
    assert "add --folder" in launch(2, "--out", "missing/a.pt", "--penalty", "2")
    assert launch(2, "--out", "missing/a.pt") == 0.64
