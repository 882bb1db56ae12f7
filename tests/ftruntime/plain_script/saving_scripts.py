"""Draws a script's habits of saving, and kills and requeues it under the rules of ``--resume``.

Each rank is a fork with the hooks of a launched rank. The oracle reads only the disk and the script's log:
the script must continue from its last whole checkpoint, or the job must end with all files intact.

    python -m tests.ftruntime.plain_script.saving_scripts MINUTES [FIRST_SEED]
"""

import contextlib
import copy
import gc
import io
import itertools
import json
import math
import os
import pickle
import random
import shutil
import signal
import socket
import sys
import tempfile
import time
import traceback
import warnings
import zipfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp

from ftruntime.health import step_count
from ftruntime.launch import resume
from ftruntime.launch.ranks.launched_rank import prepare_rank
from ftruntime.launch.rules.failure import Cause, Ended, Failure
from ftruntime.launch.rules.plain_script import PlainScript
from ftruntime.plain_script.recorder import VARIABLE as SAVE_RECORDS

LIVES = 6
CONTINUES, BEGINS_ANEW = "continues", "begins anew, with nothing saved"
ENDS, ENDS_WITHOUT = "ends, though a checkpoint is whole", "ends, and no checkpoint is whole"
SITUATIONS = (
    "met: a requeue",
    "met: a kill in a save",
    "met: a kill in a save before the first step",
    "met: a save before the first step",
    "met: a checkpoint of a second optimizer",
    "met: best.pt beside the checkpoint",
    "met: {step} with SGD and a bare number",
    "met: a checkpoint that was staged in a temporary folder",
    "met: predictions, and no checkpoint",
)


@dataclass(frozen=True)
class Habits:
    ranks: int
    optimizer: str
    stage_steps: int  # after which it makes another optimizer
    every: int
    at_top: bool  # it saves before a step, and so again after it has loaded
    saves_first: bool  # its initial state, before it loads
    falls_back: bool  # in its second start it fails to load what it has read, and trains anew
    name: str  # of a checkpoint's file or folder
    parts: str
    writer: str
    keep: int  # numbered checkpoints; 0 keeps all
    has_copy: bool  # last.pt, beside numbered files
    best: str  # what best.pt holds
    best_every: int
    best_is_first: bool
    text: str
    is_asked: bool  # --max-restarts
    predicts: bool = False  # it saves its predictions in every second step
    is_staged: bool = False  # it saves in a temporary folder, and copies the file

    @classmethod
    def draw(cls, draws):
        pick = draws.choice
        ranks, every = pick([1, 1, 2]), pick([3, 4, 6])
        parts = pick(["one"] * 6 + ["several", "several", "shards" if ranks > 1 else "dcp"])
        if parts == "one":
            name = pick(
                ["last.pt", "last.pt", "last.pt", "step_{}.pt", "{}.pt", "{}/state.pt", "model_7b/{}.pt"]
            )
        else:
            name = pick(["step-{}", "step-{}", "{}", "last"])
        texts = (
            ["{step}"] * ("{}" in name) + ["{file}"] * (parts == "one") + ["--resume"] * ("{}" not in name)
        )
        texts += ["{folder}"] * (parts != "one" or name in ("last.pt", "{}/state.pt"))
        writer = pick(["path"] * 5 + ["rename", "rename", "open", "pickle"] + ["thread"] * (parts == "one"))
        return cls(
            ranks=ranks,
            optimizer=pick(["Adam", "Adam", "SGD"]),
            stage_steps=pick([0, 0, 2 * every, 7]),
            every=every,
            at_top=pick([False, False, True]),
            saves_first="{}" in name and pick([False] * 4 + [True]),
            falls_back=pick([False] * 20 + [True]),
            name=name,
            parts=parts,
            writer="path" if parts == "dcp" else writer,
            keep=pick([0, 0, 1, 2]) * ("{}" in name and writer != "thread"),
            has_copy=parts == "one" and "{}" in name and pick([False, False, True]),
            best=pick(["", "", "", "weights", "weights and step", "weights and step", "everything"]),
            best_every=pick([every, every, 2, 5]),
            best_is_first=pick([False, True]),
            text=pick(texts),
            is_asked=pick([False, False, True]),
        )

    def with_more(self, draws):
        """Add habits with their own ``draws``, so that a seed keeps its others."""
        may_stage = (self.parts, self.writer) == ("one", "path") and "{}" in self.name
        return replace(self, predicts=draws.random() < 0.3, is_staged=may_stage and draws.random() < 0.4)

    def path(self, step):
        return Path("out", self.name.format(step)).absolute()

    def files(self, path):
        names = {"several": ["model.pt", "optimizer.pt", "state.json"], "shards": ["rank0.pt", "rank1.pt"]}
        return [path / name for name in names[self.parts]] if self.parts in names else [path]

    def read(self, path):
        """Return the state in the checkpoint ``path``. Raises an error unless that is whole."""
        if self.parts == "dcp" and path.is_dir():
            assert (path / ".metadata").exists()
            dcp.load(stored := {"state": b""}, checkpoint_id=path, no_dist=True)
            return pickle.loads(stored["state"])
        parts = [read_file(file) for file in (self.files(path) if path.is_dir() else [path])]
        assert len({part["step"] for part in parts}) == 1, f"{path} mixes the steps of two saves"
        return {key: value for part in parts for key, value in part.items()}

    def whole_steps(self):
        """Return the steps of the checkpoints on the disk from which the script could be told to continue."""
        paths = [self.path(step) for step in (range(200) if "{}" in self.name else [0])]
        paths += [Path("out/last.pt"), Path("out/best.pt")] * (self.text == "{file}")
        steps = set()
        for path in filter(Path.exists, paths):
            with contextlib.suppress(Exception, dcp.CheckpointException):
                state = self.read(path)
                steps.update([state["step"]] * ("optimizer" in state and state["step"] > 0))
        return steps


def read_file(file):
    content = file.read_bytes()
    if file.suffix == ".json":
        return json.loads(content)
    return (
        torch.load(io.BytesIO(content), weights_only=False) if content[:2] == b"PK" else pickle.loads(content)
    )


class Script:
    """One rank of a script with ``habits``. It dies ``kill[1]`` moments after it has taken ``kill[0]`` steps.
    A moment is any operation on a file, also of the recorder, the middle of a file, or the end of a step."""

    def __init__(self, habits, rank, arguments, kill, peer):
        self.habits, self.rank, self.arguments, self.peer = habits, rank, arguments, peer
        self.kill, self.steps_left, self.moments_left = kill, math.inf, 0
        self.log = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self.model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 1))
        self.step = 0
        self.in_thread = None  # a save that a thread writes after the next step

    def __reduce__(self):
        self.moment()
        return list, ()

    def moment(self):
        self.moments_left -= self.steps_left <= 0
        if self.moments_left < 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def say(self, what, step=0):
        if self.rank == 0:
            os.write(self.log, f"{what} {step or self.step}\n".encode())

    def barrier(self):
        if self.peer is not None:
            with contextlib.suppress(OSError):
                if self.peer.send(b"x") and self.peer.recv(1):
                    return
            os.kill(os.getpid(), signal.SIGKILL)

    def new_optimizer(self):
        self.optimizer = getattr(torch.optim, self.habits.optimizer)(self.model.parameters(), lr=0.01)

    def load(self):
        habits, (value,) = self.habits, self.arguments
        path = habits.path(value) if habits.text in ("{step}", "--resume") else Path(value)
        if habits.text == "{folder}" and habits.parts == "one":
            path /= Path(habits.name).name
        state = habits.read(path)
        if habits.falls_back and not habits.is_asked and os.environ["FTHSDP_LIFE"] == "1":
            self.say("falls")
            return
        self.model.load_state_dict(state["model"])
        if "optimizer" in state:  # as in DeiT
            self.optimizer.load_state_dict(state["optimizer"])
            self.step = state["step"]

    def write(self, content, path, writer):
        path.parent.mkdir(parents=True, exist_ok=True)
        content = {"step": self.step, "arguments": self.arguments * 40, "moment": self} | content
        target = path.with_name("tmp.pt") if writer == "rename" and self.rank == 0 else path
        if self.habits.is_staged and path.name != "best.pt":
            with tempfile.TemporaryDirectory(dir=".") as local:
                torch.save(content, f"{local}/state.pt")
                shutil.copy(f"{local}/state.pt", path)
        elif writer in ("open", "pickle"):
            with open(path, "wb", buffering=0) as file:
                (pickle.dump if writer == "pickle" else torch.save)(content, file)
        else:
            torch.save(content, target)
        if target != path:
            os.replace(target, path)

    def state(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def save_best(self):
        habits, path = self.habits, Path("out/best.pt")
        if habits.best and self.rank == 0 and self.step % habits.best_every == 0:
            path.parent.mkdir(exist_ok=True)
            if habits.best == "weights":
                torch.save(self.model.state_dict(), path)
            else:
                content = self.state() if habits.best == "everything" else {"model": self.model.state_dict()}
                self.write(content, path, "path")

    def save(self):
        habits, path = self.habits, self.habits.path(self.step)
        if habits.writer == "thread" and self.step:
            self.in_thread = copy.deepcopy(self.state()) | {"step": self.step}, path, "path"
            return
        if habits.writer in ("open", "pickle") or habits.parts in ("several", "dcp") or habits.is_staged:
            self.say("opens")  # and so gives up an earlier save of this step
        if habits.parts == "shards":
            self.write(self.state(), habits.files(path)[self.rank], habits.writer)
        elif self.rank == 0 and habits.parts == "dcp":
            dcp.save(
                {"state": pickle.dumps(self.state() | {"step": self.step}), **self.model.state_dict()},
                checkpoint_id=path,
                no_dist=True,
            )
        elif self.rank == 0 and habits.parts == "several":
            model, optimizer, rest = habits.files(path)
            self.write({"model": self.model.state_dict()}, model, "path")
            self.write({"optimizer": self.optimizer.state_dict()}, optimizer, habits.writer)
            rest.write_text(json.dumps({"step": self.step}))
        elif self.rank == 0:
            self.write(self.state(), path, habits.writer)
            if habits.has_copy:
                shutil.copyfile(path, "out/last.pt")
        self.barrier()
        # No hook sees a file being closed. So these saves count once the script does anything else.
        ends_unseen = habits.writer == "pickle" or habits.parts in ("several", "dcp") or habits.has_copy
        self.say("closed" if ends_unseen or habits.is_staged else "saved")
        old = habits.path(self.step - habits.keep * habits.every)
        if habits.keep and self.rank == 0 and old.exists():
            shutil.rmtree(old) if old.is_dir() else old.unlink()

    def saves(self):
        if self.habits.predicts and self.rank == 0 and self.step % 2:
            torch.save({"logits": torch.ones(300, 1)}, f"predictions-{self.step}.pt")
        if self.step and self.habits.best_is_first:
            self.save_best()
        if self.step and self.step % self.habits.every == 0:
            self.save()
        if self.step and not self.habits.best_is_first:
            self.save_best()

    def run(self):
        habits = self.habits
        self.new_optimizer()
        if habits.saves_first:
            self.save()
        if self.arguments:
            self.load()
        self.say("began")
        self.barrier()
        self.steps_left, self.moments_left = self.kill
        sys.addaudithook(lambda event, _: event in ("open", "os.rename", "os.remove") and self.moment())
        while True:
            if habits.at_top:
                self.saves()
            if habits.stage_steps and self.step % habits.stage_steps == 0:
                self.new_optimizer()
            self.model(torch.ones(16)).square().sum().backward()
            self.barrier()
            self.optimizer.step()
            self.barrier()
            self.step += 1
            self.say("trained")
            self.steps_left -= 1
            if self.in_thread and self.rank == 0:
                with ThreadPoolExecutor(1) as pool:
                    pool.submit(self.write, *self.in_thread).result()
                self.say("saved", self.step - 1)
            self.in_thread = None
            self.moment()
            if not habits.at_top:
                self.saves()


def live(habits, life, arguments, earlier, kill, victim):
    """Run one start of the script until it is killed, and return its count."""
    peers = socket.socketpair() if habits.ranks > 1 else [None]
    shared = {
        "FTHSDP_LIFE": str(life),
        "WORLD_SIZE": str(habits.ranks),
        "MASTER_ADDR": "",
        "MASTER_PORT": "0",
    }
    shared |= {SAVE_RECORDS: str(Path("run", resume.RECORDS).absolute())}
    shared |= {step_count.EARLIER: json.dumps(earlier) if earlier else ""}
    children = []
    for rank, peer in enumerate(peers):
        own = {"RANK": str(rank), step_count.VARIABLE: step_count.new_slot(rank)}
        children.append(os.fork())
        if not children[-1]:
            try:
                gc.disable()
                torch.manual_seed(0)
                os.environ.update(shared | own)
                os.dup2(os.open("errors", os.O_WRONLY | os.O_APPEND | os.O_CREAT), 2)
                [other.close() for other in peers if other is not peer]
                torch.set_num_threads(1)
                torch.distributed.TCPStore = lambda *_, **__: torch.distributed.FileStore(f"store-{life}")
                prepare_rank()
                Script(habits, rank, arguments, kill if rank == victim else (math.inf, 0), peer).run()
            except BaseException:
                os.write(2, traceback.format_exc().encode())
            os._exit(2)
    [peer.close() for peer in peers if peer]
    [os.waitpid(child, 0) for child in children]
    time.sleep(0.005)  # a tick of the clock that stamps files
    return step_count.merged(map(step_count.read_slot, range(habits.ranks)))


def next_arguments(habits, rule):
    with contextlib.redirect_stderr(io.StringIO()):
        return resume.next_arguments(habits.text, ["train.py"], Path("run").absolute(), rule)


def contents():
    return {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}


def is_whole(content):
    return zipfile.is_zipfile(io.BytesIO(content)) or content.endswith(pickle.STOP)


def history(seed):
    """Yield the outcome of each start of one drawn job in the working directory, and what it has met."""
    draws = random.Random(seed)
    habits = Habits.draw(draws).with_more(random.Random(f"more {seed}"))
    Path("run").mkdir()
    rule = PlainScript(is_expected=True, is_asked=habits.is_asked)
    finished = set()  # the steps whose saves the script has finished
    has_saved = False
    for life in range(LIVES):
        whole, before = habits.whole_steps(), contents()
        where = f"seed {seed}, start {life}, with whole checkpoints of {sorted(whole)}: {habits}"
        Path("log").write_text("")
        try:
            arguments = next_arguments(habits, rule)
        except FileExistsError:
            # With torch.save to a path, a checkpoint of one file is whole at any moment, and is known to be.
            is_plain = (habits.parts, habits.writer, habits.text) == ("one", "path", "{file}")
            is_plain &= not (habits.is_staged and len(finished) < 2)  # its first copy may have been cut off
            # Nothing shows that a replaced last.pt was only a copy. A first save must not end the job so.
            is_plain &= habits.saves_first or not (habits.is_staged and habits.has_copy)
            assert not (is_plain and whole & finished), f"ends without need; {where}"
            yield ENDS if whole else ENDS_WITHOUT
            return
        steps = draws.randrange(3 * habits.every) + habits.every * (life == habits.predicts)
        steps *= not (life and habits.at_top and draws.random() < 0.3)
        kill = steps, draws.choice([0, draws.randrange(24)])
        kill = (2, 0) if habits.predicts and not life else kill
        count = live(habits, life, arguments, rule.earlier(0.0), kill, draws.randrange(habits.ranks))
        log = [(what, int(step)) for what, step in map(str.split, Path("log").read_text().splitlines())]
        log = [(what, step) for what, step in log if step or what in ("began", "falls")]
        if log[:1] == [("falls", 0)]:  # what it replaces must be kept
            kept = [file.read_bytes() for file in Path().glob(".fthsdp-kept-*/*")] + [*contents().values()]
            lost = [path for path, content in before.items() if content not in kept and is_whole(content)]
            assert not lost, f"trains anew, and loses {lost}; {where}"
            yield "met: a start that reads its checkpoint and trains anew"
            return
        if not log and habits.saves_first and arguments and arguments[0].endswith("/tmp.pt"):
            # It was given a whole draft, and has reused that name before loading. The next start must do.
            assert not rule.failed(Failure("exited", Ended.ERROR), Cause.FAILURE), where
            yield "met: a start that destroys the draft that it is given"
            continue
        if not log or count.starts_over:  # it could not load what it was given, or the check has stopped it
            lost = [path for path, content in before.items() if contents().get(path) != content]
            assert not (lost and whole), f"has ended, and lost {lost}; {where}"
            assert not (whole & finished and arguments), f"fails to start with {arguments}; {where}"
            yield ENDS if whole else ENDS_WITHOUT
            return
        began = log[0][1]
        if whole or has_saved:
            assert began, f"begins anew with {arguments}; {where}"
            assert began >= max(whole & finished, default=0), f"goes back to step {began}; {where}"
        if life:
            yield CONTINUES if began else BEGINS_ANEW
        finished = {step for step in finished if step <= began}
        for (what, step), (then, _) in itertools.pairwise([*log, ("killed", 0)]):
            finished.difference_update([step] * (what == "opens"))
            finished.update([step] * (what == "saved" or (what, then) == ("closed", "trained")))
            has_saved |= bool(finished)
        rule.see(count)
        assert not rule.failed(Failure("killed", Ended.KILLED), Cause.FAILURE), where
        rule.see(step_count.StepCount())
        if is_requeued := draws.random() < 0.5:
            rule = PlainScript(is_expected=True, is_asked=habits.is_asked)
        yield from situations(habits, log, kill, is_requeued)


def situations(habits, log, kill, is_requeued):
    (_, began), (last, step) = log[0], log[-1]
    is_in_save = kill[1] and last in ("began", "trained", "opens") and step and step % habits.every == 0
    met = (
        is_requeued,
        is_in_save and step > began,
        is_in_save and step == began,
        log[1:2] and log[1][0] != "trained",
        began > habits.stage_steps > 0,
        began and habits.best,
        began and (habits.optimizer, habits.text) == ("SGD", "{step}") and "step" not in habits.name,
        began and habits.is_staged,
        habits.predicts and not began and 1 < step < habits.every,
    )
    return itertools.compress(SITUATIONS, met)


def search(seeds):
    """Return how often each outcome and situation has come, and the failures."""
    torch.optim.Adam([torch.zeros(1)]).step()  # which imports much
    counts, failures = Counter(), []
    for seed in seeds:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                counts.update(history(seed))
            except AssertionError as failure:
                errors = Path("errors").read_text().strip().splitlines()[-1:]
                failures.append(f"{failure} {errors}")
            counts["jobs"] += 1
    return counts, failures


if __name__ == "__main__":
    until = time.monotonic() + 60 * float(sys.argv[1])
    first = int(sys.argv[2]) if sys.argv[2:] else random.randrange(10**9)
    counts, failures = search(itertools.takewhile(lambda _: time.monotonic() < until, itertools.count(first)))
    print(
        *failures, f"seeds from {first}", *(f"{counts[name]:6} {name}" for name in sorted(counts)), sep="\n"
    )
    print(f"{len(failures):6} failures")
    sys.exit(bool(failures))
