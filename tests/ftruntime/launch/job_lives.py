"""Plays a random life of a job and its branch through the launcher's own code, without processes or tensors.

Each state has a ledger of its own, which shows where a launch has begun. ``Job`` holds what its user expects.
"""

import shutil
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import msgspec
from msgspec.structs import replace

from ftruntime.checkpoints._earlier_runs import keep_base, keep_finished
from ftruntime.checkpoints.catalogue import METADATA, RECORDED, Seal, durable, recorded
from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.checkpoints.jobs import next_run_number, renew_note
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.rotation import settle
from ftruntime.checkpoints.runs import INITIAL, Run, origin_of, run_of, write_run
from ftruntime.launch._continuity import Continuity
from ftruntime.launch.history import HistoryKeeper
from ftruntime.launch.lost_time import Totals
from ftruntime.launch.terms import Term
from ftruntime.log.noted_config import CONFIG
from ftruntime.protocol.config import JobConfig, Origin
from ftruntime.protocol.head import MILESTONE, Checkpoint, Commit
from ftruntime.protocol.milestones import listed, name_of
from ftruntime.resume.first_checkpoint import first_checkpoint
from tests.ftruntime.protocol import builders

HEAD = builders.head_of(builders.job(), builders.train_plan(builders.job(), 1))
KEPT = JobConfig().checkpoints_kept


@dataclass
class Job:
    folder: Path
    given: Path | None = None  # its --begin-with
    is_applied: bool = False  # it has saved since that was first given
    edits: int = 0
    saved: list = field(default_factory=list)
    base: Path | None = None  # of its present run
    listed: tuple = ()  # by that run
    early_ends: list = field(default_factory=list)  # those that must stay for now


class Life:
    def __init__(self, seed, place, folder, capsys, is_chain=False):
        self.is_chain = is_chain  # most launches then only continue, and end early
        self.random, self.place, self.capsys = Random(seed), place, capsys
        self.has_terms = seed % 3 == 2
        self.jobs = [Job(folder / "job")]
        self.states = {None: Origin()}
        self.precious = {}  # why each must stay
        self.left_behind = set()  # by an edit or by going back; these may stay
        self.story = []

    def turn(self):
        job, draw = self.random.choice(self.jobs), self.random.choice
        changes = ["new pod"] * 3 + ["same folder"] * 2 + ["edit", "go back", "drop the flag", "branch"]
        changes += ["new pod", "same folder"] * 10 * self.is_chain
        change = draw(changes) if job.saved else "new pod"
        existing = [path for path in self.states if path in self.existing]
        if change == "branch" and len(self.jobs) == 1:
            self.jobs.append(job := Job(job.folder.with_name("branch"), draw(existing)))
        elif change == "go back":
            bases = [path for path, kind in self.precious.items() if kind == "base"]
            path = draw(draw([existing, bases or existing]))
            job.given, job.is_applied = path, job.is_applied and path == job.given
            job.early_ends = []
        elif change == "drop the flag":
            job.given, job.is_applied = None, False
        if change in ("edit", "go back"):
            job.edits += change == "edit"
            self.left_behind.update(job.saved)
        keeps_folder = change == "same folder" or (change == "drop the flag" and draw([False, True]))
        ends = ["preempted", "preempted", "finished", *["stopped"] * 6 * self.is_chain]
        saves, end = draw([0, 1, 2, 4]), draw(ends)
        self.story.append(f"{job.folder.name}: {change}, {saves} saves, {end}")
        self.launch(job, keeps_folder, saves, end)
        self.check()

    def launch(self, job, keeps_folder, saves, end):
        folder, name = job.folder, job.folder.name
        if not keeps_folder:
            shutil.rmtree(folder, ignore_errors=True)
        choose_checkpoints(folder, str(self.place), (), name)
        given_to = Term(folder, self.place, name, str(job.given or "")).given_to if self.has_terms else ()
        first = first_checkpoint(folder, self.place, job.given, given_to)
        renew_note(self.place, job_id_of(folder))
        continuity = Continuity(folder, self.place, first, self.has_terms)
        root = job_id_of(folder)
        run = self.place / root[:12]
        if not keeps_folder:
            self.begin_run(job, run, location(first) if first else None)
        said = self.capsys.readouterr().err
        self.expect(not job.is_applied or "not used" in said, "the flag is ignored in silence")
        for _ in range(saves):
            self.save(job, run)
        origin = Commit(self.states[job.base].step, root, 0, ())
        last = job.listed[-1] if job.listed else origin
        commit = Commit(last.step + (end == "preempted"), last.lineage, 1, ())
        head = replace(HEAD, chain=(origin, commit), checkpoints=job.listed)
        if end != "preempted" and last.step:
            path = job.saved[-1] if job.listed else job.base
            if end == "finished":
                self.precious.setdefault(path, "finished model")
            early_ends = dict.fromkeys([*job.early_ends, path])
            job.early_ends = [one for one in early_ends if one not in self.precious][-KEPT:]
            keep_finished(run, last.step, last.lineage, replace(head, until=last.step + (end == "stopped")))
        keeper = HistoryKeeper(folder / "lives", lambda failure: None)
        keeper.begin_launch(0.0, 0)
        for seen in (None, head):
            continuity.update(seen, keeper, Totals(0.0, 0.0, last.step, {}, last.step))
            continuity.close()

    def begin_run(self, job, folder, first):
        """Do what the ranks do in an empty folder."""
        job.base, job.listed = job.saved[-1] if job.saved else None, ()
        if job.given and not job.is_applied:
            job.base = job.given
            self.precious[job.given] = "base"
        origin, expected = origin_of(first) if first else Origin(), self.states[job.base]
        self.expect(
            origin == expected, f"saved steps are lost: it begins at {origin.step}, not {expected.step}"
        )
        job_id = job_id_of(job.folder)
        config = JobConfig(job=job.folder.name, replicas=1, origin=origin)
        run = Run(config, {"lr": str(job.edits)}, job_id=job_id, key=job_id)
        if first and (earlier := run_of(first)).config.job == config.job:
            number = next_run_number(self.place, earlier.key, earlier.number, job_id)
            run = replace(run, key=earlier.key, number=number, began_with=earlier.began_with)
            keep_base(first.parent, origin.step, earlier, run)
            if earlier.script != run.script and job.base in job.early_ends:
                self.precious.setdefault(job.base, "base of other settings")
        elif first:
            run = replace(run, number=next_run_number(self.place, None, -1, job_id), began_with=first.name)
        write_run(folder, config.digest(), run)
        durable(folder / INITIAL / METADATA)
        durable(job.folder / "journals" / CONFIG, msgspec.json.encode(config))

    def save(self, job, run):
        step = (job.listed[-1] if job.listed else self.states[job.base]).step + 5
        lineage, ledger = f"{len(self.states):08x}", (len(self.states),)
        path = run / name_of(step, lineage, MILESTONE if self.random.random() < 0.1 else "")
        durable(path / RECORDED, msgspec.json.encode(Seal(step, lineage, ledger)))
        self.states[path] = Origin(step, ledger)
        if path.name.endswith(MILESTONE):
            self.precious[path] = "milestone"
        job.saved.append(path)
        job.is_applied = job.given is not None
        job.listed = listed(JobConfig(), [*job.listed, Checkpoint(path.name, step, lineage, ledger)])
        settle(run, job.listed, KEPT)

    def check(self):
        self.existing = set(recorded(self.place))
        for path, kind in self.precious.items():
            self.expect(path in self.existing, f"a {kind} is deleted: {path.name}")
        for job in self.jobs:
            others = self.existing.intersection(job.saved) - self.precious.keys() - self.left_behind
            self.expect(self.existing >= set(job.early_ends), "one of the newest early ends is deleted")
            others -= set(job.early_ends)
            self.expect(len(others) <= KEPT, f"preemptions or early ends add copies: {len(others)} are left")

    def expect(self, condition, problem):
        assert condition, "\n".join([problem, *self.story])


def play(seed, launches, place, folder, monkeypatch, capsys, is_chain=False):
    life = Life(seed, place, folder, capsys, is_chain)
    monkeypatch.setattr("socket.gethostname", lambda: f"pod-{len(life.story)}")
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    monkeypatch.setattr("ftruntime.checkpoints.jobs.is_restorable", bool)
    monkeypatch.setattr("ftruntime.launch._continuity.JOIN_S", 120.0)
    life.check()
    for _ in range(launches):
        life.turn()
