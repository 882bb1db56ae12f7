"""Keeps a finished job from being passed off as a new experiment (docs/resume.md).

A start that has no step left is compared with the one that has trained the last step. Those settings are
sealed in that step's checkpoint, whereas each start overwrites the run's.

Only the loop knows ``until``. So a start that may yet be refused puts off its writes until the loop begins.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints._earlier_runs import earlier_checkpoints
from ftruntime.checkpoints.catalogue import step_in
from ftruntime.checkpoints.deadline import request
from ftruntime.checkpoints.runs import INITIAL, Run, run_of
from ftruntime.failure_record import _JOB_FINISHED, FailureRecord, write_failure
from ftruntime.observe import say, say_error
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.description import LAYOUT, Program, differing
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import exhausted
from ftruntime.protocol.setting import Scope
from ftruntime.train.checkpoints.restore import copy_of, load_tensors
from ftruntime.train.configure import state_digest
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import BAD_INPUT, MisfitError
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.replica_collectives import at_first_rank
from ftruntime.train.state.trainee import TorchTrainee

from ._seed_choice import has_other_seed
from .changes import Change, config_changes, listed, script_changes
from .resumption import Resumption
from .script_settings import _UNSTEADY, CLASSES, OPTIMIZER, RATE_AT

# These follow from the host, and a job may be exported on another kind.
KERNEL_OPTIONS: Final = tuple(OPTIMIZER + key for key in ("foreach", "fused", "capturable"))


def rate_changes(earlier: Run, own: Run, schedulers: Collection[str] = ()) -> list[Change]:
    """Return how the optimizer's options and the schedule differ. At another size they may follow from that,
    and so do not count. ``schedulers`` are the names of those in the state."""
    sizes = {(run.config.replicas, run.config.ranks_per_replica) for run in (earlier, own)}
    if len(sizes) > 1 or not earlier.script:
        return []
    old, new = ({f"{RATE_AT}0": "the optimizer's"} | (run.script or {}) for run in (earlier, own))
    kinds = (OPTIMIZER, RATE_AT, CLASSES, *(f"{name}." for name in schedulers))
    changes = [one for one in script_changes(old, new) if one.name.startswith(kinds)]
    ours, theirs = own.program or Program(), earlier.program or Program()
    # The first command gives other values too, if it reads the clock or loads a checkpoint of its own.
    has_loaded = ours.seed == theirs.seed and ours.weights != theirs.weights
    has_loaded |= any(one.name.endswith(".last_epoch") for one in changes)
    is_repeated = not (ours.edits(theirs) or differing(ours.variables, theirs.variables))
    if is_repeated and (has_loaded or _UNSTEADY in old | new):
        return [one for one in changes if one.name in (CLASSES, f"{OPTIMIZER}initial_lr")]
    if "torch" in differing(ours.versions, theirs.versions):
        changes = [one for one in changes if "._" not in one.name]  # a scheduler's private state
    return [one for one in changes if one.name not in KERNEL_OPTIONS]


def differences(earlier: Run, own: Run) -> list[str]:
    """Return a phrase for everything by which ``own`` might have trained another model."""
    changes = config_changes(earlier.config, own.config) + script_changes(
        earlier.script or {}, own.script or {}
    )
    changes = [one for one in changes if one.kind >= Scope.UPDATE]
    found = [f"this start changes {listed(changes)}"] if changes else []
    if (ours := own.program) is None or (theirs := earlier.program) is None:
        return found
    found += ours.edits(theirs)
    found += [
        f"the variable {name} has another value" for name in differing(ours.variables, theirs.variables)
    ]
    if has_other_seed(ours, earlier):
        found.append(f"the seed is {ours.seed}")
    elif (
        ours.seed == theirs.seed
        and ours.weights != theirs.weights
        and LAYOUT not in (c.name for c in changes)
    ):
        found.append("the script makes other initial weights")
    return found


def trained_by(checkpoint: Path, step: int) -> Run | None:
    """Return the settings that have led to ``checkpoint``, which may be a run's copy of an earlier ``step``.
    Raises OSError, BadCheckpoint and ConfigError."""
    originals = earlier_checkpoints(checkpoint.parent) if checkpoint.name == INITIAL else []
    return run_of(next((path for path in reversed(originals) if step_in(path) == step), checkpoint))


def rates_of_ended_phase(checkpoint: Path, own: Run, schedulers: Collection[str], warns: bool) -> str:
    """Return how the rates differ from those of the phase that has ended in ``checkpoint``, or "". That is
    refused only if all phases have ended: a script may change one rate for all while a later one trains."""
    changes: list[Change] = []
    with contextlib.suppress(OSError, BadCheckpoint):  # loading it reports that
        earlier = request(lambda: run_of(checkpoint))
        changes = rate_changes(earlier, own, schedulers) if earlier else []
    if changes and warns:
        say(
            "this phase has ended, so its model is the earlier launch's, although this start changes "
            f"{listed(changes)}: for a new experiment, give another --folder"
        )
    return listed(changes) if changes else ""


class FinishedJob:
    """Checks a start against the job that ``resumption`` has found. A replica's ranks use it together.
    ``ended_rates`` is what the script has changed in earlier phases (``rates_of_ended_phase``)."""

    def __init__(
        self,
        me: Environment,
        trainee: TorchTrainee,
        resumption: Resumption,
        schedulers: Collection[str],
        ended_rates: str = "",
    ) -> None:
        self._me = me
        self._trainee = trainee
        self._resumption = resumption
        self._schedulers = schedulers
        self._ended_rates = ended_rates if resumption.rules else ""
        self._own = resumption.as_requested()
        self._step, self.ledger, self._checkpoint = resumption.newest_saved()
        self._put_off: list[Callable[[], object]] = []
        run = resumption.predecessor if resumption.holds_own_state else None
        self.may_refuse = bool(
            self._step
            and run
            and (self._ended_rates or resumption.short_schedule or rate_changes(run, self._own, schedulers))
        )

    def write(self, act: Callable[[], object]) -> None:
        """Call ``act`` now, or when the start can no longer be refused."""
        if self.may_refuse:
            self._put_off.append(act)
        else:
            act()

    def begin_loop(self, config: JobConfig, until: int) -> None:
        """Warn or raise MisfitError if no step is left, and raise it if one is left that the schedule lacks.
        Then make the writes that were put off."""
        head, _, is_running, *_ = self._resumption.found
        if until and head and self._resumption.joins and (is_running or head.steering.goal is not None):
            until = max(until, head.goal)  # only a stopped job takes a lower one
        if self._step and (0 < until <= self._step or exhausted(self.ledger, config.stream_ends)):
            earlier = at_first_rank(self._me.position, self._earlier)
            # A requeued batch script repeats its earlier stages, which end sooner.
            has_less_data = earlier is not None and earlier.config.stream_ends != config.stream_ends
            is_past_end = 0 < until < self._step or (until != self._step and has_less_data)
            changes = rate_changes(earlier, self._own, self._schedulers) if earlier else []
            what = listed(changes) if changes and self._is_second_experiment() else self._ended_rates
            if what and not is_past_end:
                why = (
                    f"the job has ended at step {self._step}, so changing {what} would train "
                    f"nothing: {self._remedy()}"
                )
                write_failure(FailureRecord(self._step, _JOB_FINISHED, why))
                raise MisfitError(why)
            self._warn(earlier, until=until)
        elif self._resumption.short_schedule:
            raise MisfitError(self._resumption.short_schedule)
        try:
            with self._in_initial_state(config):
                while self._put_off:
                    self._put_off.pop(0)()
        except (ConfigError, BadCheckpoint) as error:  # in the loop it would be final, and storage may return
            say_error(str(error))
            raise SystemExit(BAD_INPUT) from None

    def _is_second_experiment(self) -> bool:
        """Whether the job has finished at this start's last step. If ``until`` is lowered to the step of an
        unfinished job, a schedule often changes with it, and that launch may be repeated."""
        head, last = self._resumption.found.head, self._resumption.predecessor
        if not self._resumption.continues:
            return True
        if head is not None and not 0 < head.goal <= self._step:
            return False
        return last is None or bool(
            rate_changes(last, self._own, self._schedulers) or differences(last, self._own)
        )

    @contextlib.contextmanager
    def _in_initial_state(self, config: JobConfig) -> Iterator[None]:
        """Undo for this block what the script has written through ``.data`` since it made the Trainer.
        Restarts refuse a stored initial state that does not have the run's digest."""
        trainee, loaded = self._trainee, self._resumption.loaded
        if not self.may_refuse or loaded is None or state_digest(trainee) in config.initial_digest:
            yield
            return
        changed = copy_of(trainee)
        load_tensors(trainee, loaded.path, self._me.position, self._me.ranks)
        yield
        trainee.place.load(trainee.state(), changed)
        trainee.installed()

    def left_loop(self, step: int) -> None:
        """Warn if the script ends by ``break``, and has trained nothing. One rank may call it alone."""
        if self._step and step <= self._step and self._me.replica == self._me.position == 0:
            self._warn(self._earlier())

    def stopped(self, step: int) -> None:
        """Warn if ``job.stop()`` has ended the job again in its first step. One rank may call it alone."""
        is_first_step = self._step and step == self._step + 1 and self._resumption.continues
        if is_first_step and self._me.replica == self._me.position == 0:
            self._warn(self._earlier(), "the job stops after one step, so the model is nearly")

    def _earlier(self) -> Run | None:
        with contextlib.suppress(OSError, BadCheckpoint):
            if (path := self._checkpoint) and (run := request(partial(trained_by, path, self._step))):
                return run
        return self._resumption.predecessor

    def _warn(
        self, earlier: Run | None, what: str = "no step is trained, and the model is", until: int = 0
    ) -> None:
        found = [f"until is {until}"] if 0 < until < self._step else []
        found += differences(earlier, self._own) if earlier else []
        if found and self._me.replica == self._me.position == 0:
            say(
                f"{what} the earlier launch's of step {self._step}, although "
                f"{'; '.join(found)}: {self._remedy()}"
            )
        self._step = 0  # so that it is said once

    def _remedy(self) -> str:
        if not self._resumption.continues:
            return "steps count on in a branch, so raise until or epochs, or begin anew in another --folder"
        anew = (
            "give another --folder"
            if launched()
            else "resume from no checkpoint, or launch in a new --folder"
        )
        return f"for a new experiment, {anew}; to train on, raise until or epochs"
