"""A site without tensors or processes. The runtime's own code gathers the facts, chooses and notes them."""

import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec

from ftruntime.checkpoints._kept import protect
from ftruntime.checkpoints.catalogue import RECORDED, Seal, durable, step_in
from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.checkpoints.job_note import HookEffect, RecordedStep
from ftruntime.checkpoints.jobs import are_separate, renew_note, withdraw_note
from ftruntime.checkpoints.runs import Run, run_of, write_run
from ftruntime.protocol.config import JobConfig, Origin
from ftruntime.protocol.description import Program
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.proof import Result
from ftruntime.resume.experiment import digest, slurm_attempt
from ftruntime.resume.first_checkpoint import first_checkpoint
from ftruntime.resume.table import State
from ftruntime.resume.unchanged_script import enter_folder, leave_folder, program_of
from ftruntime.train.membership import sources
from ftruntime.train.membership.restarts import Restarts
from ftruntime.train.runs._other_experiment import compared
from ftruntime.train.runs.found import Found

from .site import entered
from .stories import Outcome

WAYS = ["alone"] * 4 + ["default", "named", "resume default", "resume named"]
GRADIENT = Result(0, "", (), True, None, ())


@contextmanager
def patched():
    """Let the runtime take ``train.py`` for its script, and write checkpoints without tensors."""

    def imported():
        return [(name, {"__file__": str(Path(f"{name}.py").absolute())}) for name in ("train", "penalties")]

    with ExitStack() as stack:
        for name, value in {
            "ftruntime.train.membership.sources._imported": imported,
            "ftruntime.train.membership.sources.was_written": lambda path: False,
            "ftruntime.train.membership.sources.outputs_among": lambda *arguments: [],
            "ftruntime.train.membership.sources.settings_read": list,
            "ftruntime.train.membership.restarts.say": len,
            "ftruntime.resume.first_checkpoint.say": len,
            "ftruntime.resume.unchanged_script.say": len,
            "ftruntime.checkpoints.rotation.inform": len,
            "ftruntime.checkpoints.jobs.is_restorable": bool,
            "os.fsync": lambda descriptor: None,
        }.items():
            stack.enter_context(mock.patch(name, value))
        yield


class Site:
    def __init__(self):
        self._states = {}  # by checkpoint, its outcome
        self._launches = 0

    def run(self, process):
        start = {"alone": self._alone, "default": self._launched, "named": self._launched}
        vars(threading.main_thread()).pop("_fthsdp_process", None)
        with entered(process):
            for trial in process.trials:
                before = _records(process)
                try:
                    outcome = start.get(process.way, self._resumed)(process, trial)
                except ConfigError as error:
                    assert _records(process).items() >= before.items(), "a refusal has changed a record"
                    assert process.way != "alone" or _records(process) == before, "a refusal has made one"
                    yield Outcome(refusal=str(error))
                    return
                if outcome.step >= trial.until and process.way in ("default", "named"):
                    assert _records(process).items() >= before.items(), "an idle start has changed a record"
                yield outcome

    def _train(self, trial, first, place, run):
        """Save what ``trial`` trains from the checkpoint ``first``, and return the new one."""
        found = self._states.get(str(first), Outcome())
        step = {"dies": 0, "saves": min(found.step + 2, trial.until - 1), "breaks": trial.until - 1}
        if (step := step.get(trial.fate, trial.until)) <= found.step:
            return None
        earlier = run_of(Path(first)) if first else None
        config = JobConfig(origin=Origin(found.step, (1,))) if first else JobConfig()
        number, key = (earlier.number + 1, earlier.key) if earlier else (0, run.job_id)
        path = Path(place, f"{len(self._states):012x}", f"step-{step}-a")
        run = msgspec.structs.replace(run, config=config, number=number, key=key)
        write_run(path.parent, config.digest(), run)
        durable(path / RECORDED, msgspec.json.encode(Seal(step, "a", (1,))))
        self._states[str(path)] = Outcome(step, found.trained_by | {trial.experiment})
        if trial.fate == "finishes":
            protect(path)
        return path

    def _alone(self, process, trial):
        restarts, own = Restarts(trial.name, None), trial.experiment
        try:
            place = restarts.likely_place(saves=True)
            begun = restarts.begin({"lr": str(own.rate)}, Program(seed=trial.seed), place, can_test=True)
            found = self._states.get(begun.begin_with, Outcome())
            if begun.step is not None and begun.step.folder != repr(own):
                raise begun.refusal("its gradient differs", is_other=True)
            if begun.state is State.INTERRUPTED:
                restarts.record()
            restarts.note(goes_on=begun.is_later)
            if self._train(trial, begun.begin_with, begun.place, Run(JobConfig(), job_id=begun.job_id)):
                restarts.record()
            if trial.fate in ("finishes", "breaks"):
                step = (
                    RecordedStep(GRADIENT, HookEffect.NONE, folder=repr(own)) if begun.records_step else None
                )
                restarts.note(
                    step=step, **{"loop": "ended"} if trial.fate == "finishes" else {"left": "break"}
                )
            return found
        finally:
            restarts.close()

    def _launched(self, process, trial):
        folder = Path(process.folder)
        folder.mkdir(exist_ok=True)
        place = choose_checkpoints(folder, f"volume-{folder}", sys.argv)
        first, job_id = first_checkpoint(folder, place, None), job_id_of(folder)
        texts, _ = sources.modules()
        files = {name: digest(text) for name, text in texts.items()}
        own = Program(" ".join(process.arguments), files=files, inputs=sources.inputs_of(texts))
        self._launches += 1
        me = SimpleNamespace(
            launch=str(self._launches), folder_facts=[process.way], journals=folder / "journals", replica=0
        )
        if first and not are_separate(place, run_of(Path(first)).job_id, job_id):
            step = step_in(Path(first))
            request = SimpleNamespace(me=me, own=own, program=None, script=SimpleNamespace(values={}))
            resumed = SimpleNamespace(
                request=request,
                found=Found(),
                previous=run_of(Path(first)),
                newest_saved=lambda: (step, (1,), None),
            )
            other = compared(resumed, Path(first), lambda run: [])
            if other.case.state is State.FINISHED:
                other = other.at_end(resumed, trial.until > step, trial.until)
            try:
                other.check(me)
            except ConfigError:
                withdraw_note(place, job_id)
                raise
        run = Run(JobConfig(), job_id=job_id, program=own, launch=me.launch, attempts=slurm_attempt())
        if self._states.get(first, Outcome()).step < trial.until:
            renew_note(place, job_id)
        withdraw_note(place, job_id)
        self._train(trial, first, place, run)
        return self._states.get(first, Outcome())

    def _resumed(self, process, trial):
        records = Path(process.folder, "saves")
        found = self._states.get(process.folder, Outcome())
        own = program_of(sys.argv, [Path("train.py"), Path("penalties.py")])
        enter_folder(records, own, "--resume last.pt" * bool(found.step), process.way.endswith("default"))
        step = {"dies": 0, "saves": min(found.step + 2, trial.until - 1)}.get(trial.fate, trial.until)
        if step > found.step:
            self._states[process.folder] = Outcome(step, found.trained_by | {trial.experiment})
        leave_folder(records, trial.fate == "finishes")
        return found


def _records(process):
    names = "checkpoints-*/job-*", "volume-*/job-*", f"{process.folder}/saves/experiment.json"
    return {path: path.read_bytes() for name in names for path in Path().glob(name)}
