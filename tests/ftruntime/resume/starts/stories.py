"""Draws what users and schedulers do, plays it on a site, and judges each start.

A user submits a batch script several times, perhaps with a change. Each submission is interrupted, requeued,
moved to a new pod or given up. The oracle knows each Trainer's experiment, and who has trained a state.
"""

from collections import Counter
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

STEPS = 8
OF_COMMAND = ("argument", "variable")
OF_FILES = ("module", "config")
OF_TRAINER = ("rate", "seed", "loss")  # a script can vary these by itself, and no Trainer sees the last


@dataclass(frozen=True)
class Experiment:
    argument: int = 0
    variable: int = 0
    module: int = 0
    config: int = 0
    rate: int = 0
    seed: int = 0
    loss: int = 0


class Trial(NamedTuple):
    """One Trainer. Its ``fate`` is "finishes", "breaks", "saves" and is interrupted, or "dies" unsaved."""

    experiment: Experiment
    until: int
    name: str
    fate: str
    seed: int


class Process(NamedTuple):
    """One command. ``way`` is "alone", the launcher's "default" or "named" folder, or that after "resume"."""

    way: str
    arguments: list[str]
    variables: dict[str, str]
    trials: list[Trial]
    folder: str
    is_new_pod: bool


class Outcome(NamedTuple):
    """What a Trainer has got: its first ``step``, and the experiments that have trained that state."""

    step: int = 0
    trained_by: frozenset[Experiment] = frozenset()
    refusal: str = ""


class Broken(AssertionError):
    """A promise is broken. The first argument is the kind of case."""


class Story:
    def __init__(self, seed, site, ways):
        self.random = random = Random(seed)
        self.site, self.log, self.counts = site, [], Counter()
        self.way = random.choice(ways)
        self.is_alone = self.way == "alone"
        self.shape = random.choice(["one", "one", "sweep", "sweep", "stages"])
        self.swept = random.choice((*OF_COMMAND, "config", *(*OF_TRAINER, "loss", "loss") * self.is_alone))
        self.in_one_process = self.swept in OF_TRAINER and random.random() < 0.6
        self.has_slurm = random.random() < 0.7
        self.skips, self.has_names, self.is_dated, self.breaks = (
            random.random() < p for p in (0.5, 0.3, 0.2, 0.2)
        )
        self.breaks &= self.is_alone
        if self.shape != "one" and self.swept == "loss" and not (self.in_one_process or self.has_names):
            self.has_slurm = True  # or nothing tells such trials from one command that is run again
        self.seeds = Random(f"seeds {seed}")  # apart, so that other stories keep their numbers
        self.draws_seeds = self.is_alone and self.shape == "one" and self.seeds.random() < 0.3
        self.is_array = self.draws_seeds and self.has_slurm and self.seeds.random() < 0.5  # a chain by %1
        self.interrupted = {}  # by experiment and folder, the date of the last save, and its least step
        self.paused = set()  # the experiments whose script has left its loop
        self.finished = {}  # by folder, the step at which its job has finished
        self.trained_by = {}  # by folder, the experiments that its job has had
        self.first = set()  # the experiments that were interrupted as the first Trainer of their process
        self.done = set()
        self.clock = 1_767_600_000
        self.log.append(str({key: value for key, value in vars(self).items() if type(value) in (str, bool)}))

    def play(self):
        base, self.is_changed = Experiment(), False
        for number in range(self.random.randint(1, 3)):
            if number and (what := self.random.choice(("", *OF_COMMAND, *OF_FILES))):
                base, self.is_changed = replace(base, **{what: 10 * number}), True
            self.done.clear()
            self.submit(base, is_first=not number)
        return self.counts

    def submit(self, base, is_first):
        how, job, count = "submission", None, 0
        for attempt in range(4):
            self.clock += 1000
            job, count = (job, count + 1) if how == "requeue" else (self.clock // 1000, 0)
            slurm = {"SLURM_JOB_ID": str(job), "SLURM_RESTART_COUNT": str(count)} if self.has_slurm else {}
            if self.is_array:
                slurm |= {"SLURM_ARRAY_JOB_ID": "1", "SLURM_ARRAY_TASK_ID": str(job % 1000)}
            self.log.append(f"{how} {slurm}")
            self.is_rerun = not is_first
            if not self.attempt(base, how, slurm, is_cut=attempt < 3 and self.random.random() < 0.75):
                return
            how = self.random.choice(["requeue"] * 3 * self.has_slurm + ["new pod", "new pod", "given up"])
            if how == "given up":
                return

    def attempt(self, base, how, slurm, is_cut):
        """Run the batch script, and return whether it was interrupted."""
        trials = [(number, trial) for number, trial in enumerate(self.trials(base))]
        trials = [one for one in trials if not (self.skips and one[1].experiment in self.done)]
        if is_cut and trials:
            trials = trials[: self.random.randint(1, len(trials))]
            fate = self.random.choice(["saves", "saves", "dies", trials[-1][1].fate])
            trials[-1] = trials[-1][0], trials[-1][1]._replace(fate=fate)
        for group in [trials] if self.in_one_process and trials else ([one] for one in trials):
            number, first = group[0]
            arguments = ["--argument", str(first.experiment.argument), "--steps", str(first.until)]
            arguments += ["--run-name", f"exp-{self.clock}"] * self.is_dated
            folder = f"run-{number}" if self.shape == "sweep" and self.way.endswith("named") else "run"
            variables = slurm | {"VARIABLE": str(first.experiment.variable)}
            has_new_disk = how == "new pod" and number == trials[0][0]
            process = Process(self.way, arguments, variables, [one for _, one in group], folder, has_new_disk)
            for trial, outcome in zip(process.trials, self.site.run(process), strict=False):
                self.log.append(f"  {folder} {trial} -> {outcome}")
                self.judge(trial, outcome, folder, how, trial is first, trial is process.trials[-1])
                if outcome.refusal:
                    return False
        return is_cut

    def trials(self, base):
        for number in range({"one": 1, "sweep": 3, "stages": 2}[self.shape]):
            experiment = replace(base, **{self.swept: getattr(base, self.swept) + number})
            until = STEPS * (number + 1) if self.shape == "stages" and not self.is_alone else STEPS
            name = f"trial-{number}" if self.has_names and self.is_alone else "job"
            seed = self.seeds.randrange(10**6, 10**9) if self.draws_seeds else experiment.seed
            yield Trial(experiment, until, name, "breaks" if self.breaks else "finishes", seed)

    def judge(self, trial, outcome, folder, how, is_first, is_last):
        own, place = trial.experiment, "" if self.is_alone else folder
        self.counts["starts"] += 1
        if outcome.refusal:
            self.counts["refusals"] += 1
            # A stage that began in a new pod without the one before it has made a job of its own.
            is_stranger = not self.is_alone and own not in self.trained_by.get(place, {own})
            is_stranger &= trial.until < self.finished.get(place, 0)
            self.expect(is_stranger or not self.is_honest(how), "an honest sequence is refused")
            self.expect("to begin" in outcome.refusal, "a refusal does not say how to begin anew")
            return
        trains = outcome.step < trial.until
        others = outcome.trained_by - {own}
        # One command, source and settings are one experiment. A sweep that skipped its first trial in one
        # submission, and does not in the next, has only its own files to tell the two apart.
        if self.is_rerun and self.skips and is_first and not self.has_names and others <= self.first:
            self.counts["alike"] += any(replace(one, loss=own.loss) == own for one in others)
        if others:
            # A named folder names its job for a start that trains, and a stage names those before it.
            is_named = self.way.endswith("named") and (trains or self.finished.get(place) != outcome.step)
            is_named |= self.way.endswith("named") and own in outcome.trained_by
            self.expect(is_named, f"it {'trains from' if trains else 'exports'} another experiment's state")
            self.counts["named"] += bool(others)
        date, saved = self.interrupted.get((own, place), (None, 0))
        # A new submission with another date has another command.
        if date is not None and (not self.is_dated or (how == "requeue" and date == self.clock - 1000)):
            self.expect(outcome.step >= saved, f"after a {how}, it begins anew beside its checkpoint")
            self.counts["continued"] += 1
        # A ``break`` may only have come before a time limit. Without Slurm, the user runs the command again.
        if own in self.paused and self.has_slurm and not self.is_dated:
            self.expect(outcome.step, f"after a break and a {how}, it begins anew beside its checkpoint")
            self.counts["paused"] += 1
        if not is_last:  # a script that goes on to its next Trainer has finished with this one
            self.paused.discard(own)
        elif trial.fate == "breaks":
            self.paused.add(own)
        if trains and trial.fate != "dies":
            self.trained_by[place] = outcome.trained_by | {own}
        if trial.fate == "saves" and is_first:
            self.first.add(own)
        if trial.fate == "saves" and outcome.step < trial.until - 1:
            self.interrupted[own, place] = self.clock, outcome.step + 1
        elif trial.fate in ("finishes", "breaks"):
            self.interrupted.pop((own, place), None)
            self.done.add(own)
            if trains:
                self.finished[place] = trial.until

    def is_honest(self, how):
        """Whether the manual promises that this sequence meets no refusal."""
        if self.draws_seeds and (self.breaks or self.is_array or self.is_dated):
            return False
        if self.is_dated:
            return self.shape == "one" and not self.is_changed and (self.is_alone and not self.breaks)
        if not self.is_alone:
            return not self.is_changed and (self.shape == "one" or self.way.endswith("named"))
        if self.shape == "one" or self.has_names:
            return True
        if self.swept == "loss":
            return self.in_one_process and not self.skips
        return not (self.breaks and self.swept != "rate") and (self.swept != "seed" or self.in_one_process)

    def expect(self, condition, problem):
        if not (condition or self.counts["alike"]):  # the rest of such a story cannot be judged
            raise Broken(f"{self.way}: {problem}", "\n".join(self.log))
