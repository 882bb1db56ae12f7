"""The files and jobs that the releases since 5e69d88e store, which ``store_5e69d88e.py`` describes.
``test_stored_e153df53.py`` tests the rest of their data."""

import json
import shutil

import msgspec
import pytest
import torch

from ftruntime.checkpoints.notes import read_note
from ftruntime.checkpoints.runs import read_run
from ftruntime.control.step_ledgers import read_ledgers
from ftruntime.launch import _stall_note
from ftruntime.launch._continuity import Handover
from ftruntime.launch.history import read_history
from ftruntime.launch.lost_time import read_totals
from ftruntime.launch.rules.stalls import SoundStalls
from ftruntime.system.formats import HEADER_BYTES, header
from ftruntime.train.admission.baselines import Baseline
from ftruntime.train.feeds.bookmarks import Bookmarks
from tests.processes import Processes
from tests.stored import store_5e69d88e as store
from tests.stored import training_5e69d88e as script
from tests.stored import training_e153df53 as train
from tests.stored.store_2782de28 import status
from tests.stored.test_stored import forks_with_transformers
from tests.stored.test_stored_4eab3f2 import read_json
from tests.stored.test_stored_e153df53 import (
    REPORTED,
    assert_contains,
    assert_continues,
    unpack,
    unpack_where_stored,
)

RELEASE = "5e69d88e"
RELEASES = (RELEASE, "843abcd9", "4c5e04eb", "744ab23c", "9daca2d0")
REPLICAS = RANKS = 2  # of the job "weighted"
STORED_STEP = REPORTED[RELEASE]["weighted"]["step"]
NOTES = {
    "history.json": lambda file: read_history(file.parent),
    "history-*.json": lambda file: read_note(file, Handover),
    "ledgers.json": lambda file: read_ledgers(file.parent),
    "lost-time.json": lambda file: read_totals(file.parent),
    "sound-stalls.json": lambda file: read_note(file, SoundStalls, _stall_note.FORMAT),
    "baselines/*.json": lambda file: read_note(file, Baseline),
}


@pytest.fixture(scope="module", params=RELEASES)
def stored(request, tmp_path_factory):
    return unpack(request.param, tmp_path_factory.mktemp("stored"))


@pytest.mark.parametrize("pattern", NOTES)
def test_stored_notes_are_read_with_all_their_values(stored, pattern):
    files = list(stored.rglob(pattern))
    assert files
    for file in files:
        assert_contains(msgspec.to_builtins(NOTES[pattern](file), str_keys=True), read_json(file)["value"])


@pytest.mark.parametrize("kind", ["stream", "drawing"])
def test_a_stored_stream_keeps_its_seeds_and_the_states_of_its_generators(stored, kind):
    settings = next((stored / kind).rglob("settings-*.json"))
    run = read_run(settings.parent)
    assert (run.format, run.feed) == (4, read_json(settings)["feed"]) and "own_seeds" in run.feed
    files = list((stored / kind).rglob("*.bookmark"))
    assert {file.read_bytes()[:HEADER_BYTES] for file in files} == {header(4)}
    for file in files:
        bookmark = Bookmarks(file.parent, every=2).newest(int(file.stem))
        assert bookmark.number == int(file.stem) and bookmark.generators


@pytest.mark.slow
@pytest.mark.parametrize("disk", ["kept", "empty"])
@pytest.mark.parametrize("release", RELEASES)
@forks_with_transformers
def test_a_relaunched_job_keeps_its_failures_ledgers_and_protected_checkpoint(request, release, disk):
    folder = unpack_where_stored(release, request) / "relaunched"
    ledgers = read_ledgers(folder / "run/lives").after
    if disk == "empty":
        shutil.rmtree(folder / "run")
    assert_continues(release, folder, store.finish)
    assert_contains(status(folder)["failures"], REPORTED[release]["relaunched"]["status"]["failures"])
    assert ledgers and ledgers.items() <= read_ledgers(folder / "run/lives").after.items()
    steps = sorted(int(checkpoint.name.split("-")[1]) for checkpoint in folder.glob("saved/*/step-*"))
    assert steps == [store.KEPT_STEP, 5, 8, 12]  # without its file keep-NAME, only the last three would stay


def plain_loop(steps):
    """Yield the weights before each step of the job "weighted". The release has scaled each loss by its
    weight over the mean weight of the replica's ranks. Later steps give each microbatch its own weight."""
    model = train.Model("weighted")
    optimizer, params = script.optimizer_of(model), list(model.parameters())
    rows = torch.stack([train.sample(index) for index in range(script.ROWS)])
    batches = rows.view(-1, REPLICAS * script.ACCUMULATION, RANKS, train.BATCH, train.WIDTH)
    for step in range(steps):
        yield train.weights_of(model)
        sums, total = [torch.zeros_like(param) for param in params], 0
        for of_ranks in batches[step % len(batches)]:
            weights = list(map(script.weight_of, of_ranks))
            total += sum(weights)
            for microbatch, weight in zip(of_ranks, weights, strict=True):
                scale = script.ACCUMULATION * (sum(weights) / RANKS if step < STORED_STEP else weight)
                gradients = torch.autograd.grad(script.loss_of(model, microbatch) * weight / scale, params)
                sums = [earlier + scale * gradient for earlier, gradient in zip(sums, gradients, strict=True)]
        for param, summed in zip(params, sums, strict=True):
            param.grad = summed / total
        optimizer.step()


def computed(folder, replica):
    """Return the number of each step that a replica has computed, with the weights before it."""
    file = folder / f"computed-{replica}.txt"
    return list(map(json.loads, file.read_text().split("\n")[:-1])) if file.exists() else []


def await_steps(job, replica):
    wanted = len(computed(job.folder, replica)) + 3
    job.runs_until(lambda: len(computed(job.folder, replica)) >= wanted or "not admitted" in job.output)
    assert "not admitted" not in job.output, job.output


@pytest.mark.slow
@pytest.mark.parametrize("second_replica", ["late", "killed"])
@forks_with_transformers
def test_replicas_are_admitted_although_their_gradients_have_changed(tmp_path, second_replica):
    folder = unpack(RELEASE, tmp_path) / "weighted"
    shutil.copy(train.__file__, folder / "train.py")
    shutil.copy(script.__file__, folder / "weighted.py")
    baselines = {file: read_note(file, Baseline) for file in folder.rglob("baselines/*.json")}
    if second_replica == "late":
        (folder / "away-1").touch()
    with Processes(folder) as job:
        launcher = job.start(*store.COMMANDS["weighted"])
        await_steps(job, 0)
        (folder / "away-1").unlink(missing_ok=True)
        await_steps(job, 1)
        if second_replica == "killed":
            job.rank(1, 0).kill()
            await_steps(job, 1)
        launcher.terminate()
        job.exit_status(launcher)

    restarts = [one for one in read_history(folder / "run/lives").failures if one.outcome == "restarted"]
    assert [one.replica for one in restarts] == ([1] if second_replica == "killed" else []), job.output
    # The totals have grown since that release, so the job continues in a new run, with baselines of its own.
    new = set(folder.rglob("baselines/*.json")) - baselines.keys()
    assert len(baselines) == len(new) == REPLICAS * RANKS
    for now in (read_note(file, Baseline) for file in new):
        assert now.accepted and not (now.pending or now.varies), job.output

    steps = sorted(computed(folder, 0) + computed(folder, 1))
    assert steps[0][0] == STORED_STEP
    expected = list(plain_loop(steps[-1][0] + 1))
    for step, weights in steps:
        assert weights == pytest.approx(expected[step], abs=2e-6, rel=1e-5), step
