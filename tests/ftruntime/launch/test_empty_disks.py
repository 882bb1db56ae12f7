"""Launchers with empty disks keep one row of checkpoints, and delete nothing that belongs elsewhere."""

import re
import shutil
from pathlib import Path
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from ftruntime.checkpoints._earlier_runs import earlier_checkpoints
from ftruntime.checkpoints.catalogue import METADATA, RECORDED, WITHDRAWN, Seal, durable, recorded, step_in
from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.checkpoints.jobs import job_notes, next_run_number, note_job, renew_note
from ftruntime.checkpoints.rotation import settle
from ftruntime.checkpoints.runs import Run, origin_of, run_of, write_run
from ftruntime.control import step_ledgers
from ftruntime.control.step_ledgers import StepLedgers
from ftruntime.launch._continuity import Continuity
from ftruntime.launch.history import HistoryKeeper
from ftruntime.launch.lost_time import Totals, read_totals
from ftruntime.launch.terms import Term
from ftruntime.protocol.config import JobConfig, Origin
from ftruntime.protocol.description import Program
from ftruntime.protocol.head import Checkpoint, Commit, Rollback
from ftruntime.protocol.ledger import SampleRange
from ftruntime.resume.first_checkpoint import first_checkpoint
from tests.ftruntime.launch.schedulers import containers
from tests.ftruntime.protocol.builders import head_of, job, train_plan

FIRST = head_of(job(), train_plan(job(), 1))


def head_at(step, root="root", first=0, ledger=None, **more):
    base = replace(FIRST.plan.base, step=step, lineage="end", ledger=ledger or (2 * step,))
    chain = Commit(first, root, 0, ()), Commit(step, "end", 1, ())
    return replace(FIRST, plan=replace(FIRST.plan, base=base), chain=chain, **more)


class Pods:
    """Runs the launcher's own code on a new host each time, and writes checkpoints without tensors."""

    def __init__(self, folder, monkeypatch, has_terms):
        self.folder, self.place, self.has_terms, self.count = folder / "run", folder / "bucket", has_terms, 0
        monkeypatch.setattr("socket.gethostname", lambda: f"pod-{self.count}")
        monkeypatch.setattr("os.fsync", lambda descriptor: None)
        monkeypatch.setattr("ftruntime.checkpoints.jobs.is_restorable", bool)
        monkeypatch.setattr("ftruntime.launch._continuity.JOIN_S", 60.0)

    def launch(self, *saves, name="job", given=None, replicas=1, **settings):
        """Save each step of ``saves``, which may come with the ending of its name, and be killed."""
        self.count += 1
        shutil.rmtree(self.folder, ignore_errors=True)
        choose_checkpoints(self.folder, str(self.place), (), name)
        if self.has_terms:
            Term(self.folder, self.place, name)
        base = first_checkpoint(self.folder, self.place, given)
        renew_note(self.place, job_id_of(self.folder))
        continuity = Continuity(self.folder, self.place, base, self.has_terms)
        self.keeper = HistoryKeeper(self.folder / "lives", lambda failure: None)
        self.keeper.begin_launch(0.0, 0)
        job_id = job_id_of(self.folder)
        self.origin = origin_of(Path(base)) if base else Origin()
        run = Run(JobConfig(job=name, replicas=replicas, origin=self.origin), job_id=job_id, key=job_id)
        if base and (earlier := run_of(Path(base))).config.job == name:
            number = next_run_number(self.place, earlier.key, earlier.number)
            run = replace(run, key=earlier.key, number=number, began_with=earlier.began_with)
        elif base:
            run = replace(run, began_with=Path(base).name)
        self.run, listed = self.place / job_id[:12], []
        write_run(self.run, run.config.digest(), replace(run, **settings))
        durable(self.run / "initial" / METADATA)
        for step, ending in (one if isinstance(one, tuple) else (one, "") for one in saves):
            listed.append(Checkpoint(f"step-{step}-{job_id[:8]}{ending}", step, "a", (step,)))
            durable(self.run / listed[-1].name / RECORDED, msgspec.json.encode(Seal(step, "a", (step,))))
            settle(self.run, [one for one in listed if one.rotates][-3:], 3)
        step = listed[-1].step if listed else self.origin.step + 1
        head = head_at(step, job_id, self.origin.step, checkpoints=tuple(listed))
        # The notes of earlier launches go only once this one has left its own.
        for seen in (None, head):
            continuity.update(seen, self.keeper, Totals(0.0, 2.0 * step, step, {}, step))
            continuity.close()

    def path_of(self, step):
        (path,) = self.place.glob(f"*/step-{step}-*")
        return path

    @property
    def steps(self):
        return sorted(map(step_in, recorded(self.place)))


@pytest.fixture(params=["nodes", "one pod"])
def pods(request, tmp_path, monkeypatch):
    return Pods(tmp_path, monkeypatch, has_terms=request.param == "nodes")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_any_row_of_launches_keeps_what_one_launch_would(pods, seed):
    random, saves = Random(seed), []
    endings = ["", "", "", "-candidate", "-milestone" if seed else ""]
    for _ in range(10):
        new = [(len(saves) + 1 + n, random.choice(endings)) for n in range(random.choice([0, 1, 1, 2, 5]))]
        pods.launch(*new)
        assert pods.origin.step == len(saves)
        saves += new
        durable(pods.run / f"step-{len(saves) + 1}-0.part-0-0" / METADATA)  # it is killed within a save
        ordinary = [step for step, ending in saves if not ending][-3:]
        kept = {*ordinary, *(step for step, ending in saves if ending == "-milestone")}
        assert kept <= set(pods.steps)
        assert len(ordinary) < 3 or all(step > ordinary[0] for step in set(pods.steps) - kept)
        assert [path.parent for path in pods.place.glob("*/initial")] == [pods.run]
    pods.launch(100, 101, 102)
    runs = {path.parent for path in recorded(pods.place)}
    assert len(list(pods.place.glob("job-*"))) == len(runs) and len(list(pods.place.glob("history-*"))) == 1
    assert not list(pods.place.glob("*/*.part-*"))
    assert pods.keeper.current.counts == {"lost_launcher": 10}


def test_a_successor_knows_the_newest_checkpoint_and_the_time_trained(pods):
    pods.launch(2, 4)
    saved_at = (pods.path_of(4) / RECORDED).stat().st_mtime
    pods.launch()
    assert (pods.keeper.current.newest_save.step, pods.keeper.current.newest_save.time) == (4, saved_at)
    assert read_totals(pods.folder / "lives").useful_s == 8.0
    assert list(map(step_in, earlier_checkpoints(pods.run))) == [2, 4]


@pytest.mark.parametrize(
    "other", [{"replicas": 2}, {"script": {"lr": "0.1"}}, {"program": Program(arguments="--dropout 0.1")}]
)
def test_what_a_run_with_other_settings_has_saved_stays(pods, other):
    pods.launch(1, 2, **other)
    pods.launch(3, 4)
    pods.launch(5, 6, 7)
    assert pods.steps == [1, 2, 5, 6, 7]


def test_another_name_is_another_job(pods):
    pods.launch(1, 2)
    pods.launch(11, 12, name="trial")
    assert (pods.origin.step, pods.keeper.current.counts) == (0, {})
    pods.launch(3, 4, 5)
    assert (pods.origin.step, pods.steps) == (2, [3, 4, 5, 11, 12])


@pytest.mark.parametrize("has_one_host", [False, True])
def test_notes_without_a_name_stay_with_the_job_that_their_runs_name(pods, monkeypatch, has_one_host):
    def launch(*saves, name):
        for job_id, note in job_notes(pods.place).items():
            note_job(pods.place, job_id, replace(note, variables=()))  # as release 0.6 has written it
        pods.launch(*saves, name=name)
        return pods.origin.step

    if has_one_host:
        monkeypatch.setattr("socket.gethostname", lambda: "pod")
    launch(1, 2, name="a")
    assert launch(11, 12, name="b") == 0
    assert launch(3, 4, 5, name="a") == 2
    pods.launch(name="b")
    assert (pods.origin.step, pods.steps) == (12, [3, 4, 5, 11, 12])


def test_a_branch_keeps_its_base_and_its_copy_of_it(pods):
    pods.launch(1, 2)
    pods.launch(11, name="branch", given=pods.path_of(1))
    copy = pods.run / "initial"
    pods.launch(12, 13, 14, name="branch")
    pods.launch(3, 4, 5)
    assert pods.steps == [1, 3, 4, 5, 12, 13, 14] and copy.exists()


@pytest.mark.parametrize(("step", "left"), [(2, [1, 2, 3]), (3, [3])])
def test_going_back_keeps_the_base_and_what_was_given_up(pods, step, left):
    pods.launch(1, 2, 3)
    pods.launch(10, given=pods.path_of(step))
    assert max(map(step_in, earlier_checkpoints(pods.run))) == step
    pods.launch(11, 12, 13)
    pods.launch(14)
    assert pods.steps == [*left, 12, 13, 14]


@pytest.mark.parametrize("order", ["go-back", "forget"])
def test_a_return_to_the_initial_state_holds_although_its_source_is_deleted(pods, order):
    pods.launch((1, "-milestone"), 5)
    pods.launch(6, 7, 8)
    if order == "go-back":
        durable(pods.run / "rollback-9-to-5")
    for step in (6, 7, 8):
        durable(pods.path_of(step) / WITHDRAWN)
    for _ in range(3):
        pods.launch()
        assert pods.origin.step == 5


def as_of_an_earlier_release(place):
    for file in (*place.glob("*/marks-finish"), *place.glob("begin-with-*")):
        file.unlink()


def test_the_newest_checkpoint_of_an_earlier_release_stays_and_each_deletion_is_logged(pods, capsys):
    pods.launch(1, 2, 3)
    as_of_an_earlier_release(pods.place)
    deleted = [pods.path_of(1), pods.path_of(2), pods.run / "initial"]
    pods.launch(4, 5, 6, 7)
    assert pods.steps == [3, 5, 6, 7]
    assert sorted(re.findall(r"deleted checkpoint (\S+):", capsys.readouterr().err)) == sorted(
        map(str, deleted)
    )


@pytest.mark.parametrize("name", ["job", "branch"])
def test_a_begin_with_that_an_earlier_release_has_applied_is_not_used_again(pods, name):
    pods.launch(1, 2, 3)
    pods.launch(10, name=name, given=pods.path_of(2))
    as_of_an_earlier_release(pods.place)
    for step in (10, 11):
        pods.launch(step + 1, name=name, given=pods.path_of(2))
        assert pods.origin.step == step


def test_a_branch_begins_from_a_run_in_which_it_cannot_write(pods, monkeypatch):
    pods.launch(1, 2, 3)
    monkeypatch.setattr("ftruntime.checkpoints._kept.durable", refusing(pods.run))
    pods.launch(10, name="branch", given=pods.path_of(2))
    assert pods.origin.step == 2


def refusing(folder):
    """Root may write anywhere, so permissions cannot stand for a read-only folder."""

    def write(file):
        if file.parent == folder:
            raise PermissionError(file)
        durable(file)

    return write


def test_the_files_of_a_user_stay(pods):
    pods.launch(1)
    files = [pods.path_of(1) / "export.pt", pods.run / "notes.json", pods.run / "initial.backup" / METADATA]
    for file in files:
        durable(file)
    pods.launch(2, 3, 4)
    assert pods.steps == [2, 3, 4] and all(file.exists() for file in files)


def test_a_renamed_manifest_has_its_own_checkpoints_and_launcher():
    launcher, node = containers(**{"metadata: {name: fthsdp}": "metadata: {name: trial}"})
    assert "--checkpoints=s3://BUCKET/PREFIX/default/trial" in launcher["command"]
    assert "trial-launcher-0-0.trial:29650" in node["command"]


def test_old_ledgers_are_thinned_out_and_still_give_the_samples_around_a_step(monkeypatch):
    monkeypatch.setattr(step_ledgers, "MAX_NUMBERS", 40)
    ledgers = StepLedgers()
    for step in range(101):
        ledgers.see(head_at(step))
    assert len(ledgers.after) <= 40 and ledgers.known_around(90, 95) == (90, 95)
    first, last = ledgers.known_around(20, 20)
    assert first <= 20 <= last and ledgers.known_around(100, 101) is None
    assert ledgers.samples(first, last) == [SampleRange(0, 2 * (first - 1), 2 * (last - first + 1))]


@pytest.mark.parametrize("turn", [{"rollback": Rollback(9, 8, 4, "", "")}, {"root": "next", "first": 4}])
def test_the_ledgers_of_undone_steps_are_forgotten_although_the_job_has_passed_them_unseen(turn):
    ledgers = StepLedgers()
    for step in range(9):
        ledgers.see(head_at(step))
    ledgers.see(head_at(10, ledger=(15,), **turn))
    assert ledgers.known_around(6, 7) == (5, 10)
