"""Keeps the job of a launcher's folder from being passed off as another experiment (``resume/table.py``).

A start is compared with the last one, and with the one that has trained the last step. Those settings are
sealed in that step's checkpoint, whereas each start that trains overwrites the run's.

Only the loop knows ``until``. So a start that may yet be refused puts off its writes until the loop begins.
If no step is left then, it drops them, and does not enter the store with other settings than the job's.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.deadline import request
from ftruntime.checkpoints.job_note import SEED, UNSTEADY, WEIGHTS
from ftruntime.checkpoints.jobs import renew_note
from ftruntime.checkpoints.runs import Run, run_of
from ftruntime.observe import say, say_error
from ftruntime.protocol.config import JobConfig, setting_of
from ftruntime.protocol.description import Program, differing
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import exhausted
from ftruntime.protocol.setting import Scope
from ftruntime.resume.experiment import edits
from ftruntime.resume.table import State
from ftruntime.system.memory import Bytes
from ftruntime.train.checkpoints.restore import copy_of, load_state, load_tensors
from ftruntime.train.configure import state_digest
from ftruntime.train.membership.failure_report import BAD_INPUT, MisfitError
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.replica_collectives import at_first_rank, of_first_rank

from ._other_experiment import OtherExperiment, compared, refusal, trained_by
from ._seed_choice import has_other_seed
from .changes import Change, config_changes, listed, script_changes
from .resumption import Resumed
from .script_settings import CLASSES, OPTIMIZER, RATE_AT

# These follow from the host, and a job may be exported on another kind.
KERNEL_OPTIONS: Final = tuple(OPTIMIZER + key for key in ("foreach", "fused", "capturable"))


def _is_resized(earlier: Run, own: Run) -> bool:
    return len({(run.config.replicas, run.config.ranks_per_replica) for run in (earlier, own)}) > 1


def _changes(earlier: Run, own: Run) -> list[Change]:
    return config_changes(earlier.config, own.config) + script_changes(earlier.script or {}, own.script or {})


def rate_changes(earlier: Run, own: Run, schedulers: Collection[str] = ()) -> list[Change]:
    """Return how the optimizer's options and the schedule differ. At another size they may follow from that,
    and so do not count. ``schedulers`` are the names of those in the state."""
    if _is_resized(earlier, own) or not earlier.script:
        return []
    old, new = ({f"{RATE_AT}0": "the optimizer's"} | (run.script or {}) for run in (earlier, own))
    kinds = (OPTIMIZER, RATE_AT, CLASSES, *(f"{name}." for name in schedulers))
    changes = [one for one in script_changes(old, new) if one.name.startswith(kinds)]
    ours, theirs = own.program or Program(), earlier.program or Program()
    # The first command gives other values too, if it reads the clock or loads a checkpoint of its own.
    has_loaded = ours.seed == theirs.seed and ours.weights != theirs.weights
    has_loaded |= any(one.name.endswith(".last_epoch") for one in changes)
    is_repeated = not (ours.edits(theirs) or differing(ours.variables, theirs.variables))
    if is_repeated and (has_loaded or UNSTEADY in old | new):
        return [one for one in changes if one.name in (CLASSES, f"{OPTIMIZER}initial_lr")]
    if "torch" in differing(ours.versions, theirs.versions):
        changes = [one for one in changes if "._" not in one.name]  # a scheduler's private state
    return [one for one in changes if one.name not in KERNEL_OPTIONS]


def differences(earlier: Run, own: Run) -> list[str]:
    """Return the names of everything by which ``own`` might have trained another model."""
    changes = [c for c in _changes(earlier, own) if c.kind >= Scope.UPDATE and not setting_of(c.name).follows]
    found = [listed(changes)] if changes else []
    if (ours := own.program) is None or (theirs := earlier.program) is None:
        return found
    if has_other_seed(ours, earlier):
        found.append(SEED)
    elif ours.seed == theirs.seed and ours.weights != theirs.weights and not _is_resized(earlier, own):
        found.append(WEIGHTS)
    return [*found, *edits(ours, theirs)]


def changed_rates(own: Run, schedulers: Collection[str], earlier: Run) -> list[str]:
    """Return the settings by which ``own`` is another experiment. At another size, none counts."""
    rates = rate_changes(earlier, own, schedulers)
    changes = [] if _is_resized(earlier, own) else _changes(earlier, own)
    names = [change.name for change in changes if change.name in ("max_norm", "samples_per_step")]
    return [listed(rates), *names] if rates else names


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


@contextlib.contextmanager
def _ending_at_errors() -> Iterator[None]:
    try:
        yield
    except (ConfigError, BadCheckpoint) as error:  # in the loop it would be final, and storage may return
        say_error(str(error))
        raise SystemExit(BAD_INPUT) from None


class FinishedJob:
    """Checks a start against the job that it has ``resumed``. A replica's ranks use it together.
    ``ended_rates`` is what the script has changed in earlier phases (``rates_of_ended_phase``). A job without
    a launcher was found in the state ``alone``."""

    def __init__(self, resumed: Resumed, ended_rates: str = "", alone: State | None = None) -> None:
        request, loaded, previous = resumed.request, resumed.loaded, resumed.previous
        self._me = request.me
        self._resumed = resumed
        self._schedulers = request.script.scheduler_names
        self._ended_rates = ended_rates if resumed.rules else ""
        self._own = resumed.as_requested()
        self._step, self.ledger, self._checkpoint = resumed.newest_saved()
        self._put_off: list[Callable[[], object]] = []
        self._initial: Bytes | None = None
        self._has_ended = alone is State.FINISHED
        self._other: OtherExperiment | None = None
        is_stopped = alone is None and previous is not None and not resumed.found.running
        if is_stopped and self._step and (path := self._checkpoint) is not None:
            changed = partial(changed_rates, self._own, self._schedulers)
            self._other = at_first_rank(self._me.position, lambda: compared(resumed, path, changed))
            self._has_ended = self._other.case.state is State.FINISHED
            if not self._has_ended:
                self._other.check(self._me)
        self._is_stored = resumed.joins or bool(previous and loaded.state and not request.constants(previous))
        is_only = alone is None and self._me.replicas == 1 and not self._me.layouts
        # Otherwise its replicas must agree on a state now, which takes writes.
        holds_own_state = self._is_stored or (previous and is_only and not loaded.warnings)
        rates = rate_changes(previous, self._own, self._schedulers) if previous else []
        is_in_doubt = self._has_ended or alone is State.STOPPED or (self._other and self._other.case.changes)
        self.may_refuse = bool(
            self._step
            and holds_own_state
            and (is_in_doubt or self._ended_rates or loaded.short_schedule or rates)
        )
        self._is_alone = alone is not None

    def write(self, act: Callable[[], object]) -> None:
        """Call ``act`` now, or when the start can no longer be refused."""
        if not self.may_refuse:
            act()
            return
        if not (self._put_off or self._is_stored):
            self._initial = copy_of(self._resumed.request.trainee)
        self._put_off.append(act)

    def begin_loop(self, config: JobConfig, until: int) -> bool:
        """Warn or raise MisfitError if no step is left, and raise it if one is left that the schedule lacks.
        Then make the writes that were put off, unless the job stays as it is. Return whether the process
        enters the store; if not, it calls ``stay_out``."""
        resumed, other, me = self._resumed, self._other, self._me
        head, run, is_running, *_ = resumed.found
        if until and head and resumed.joins and (is_running or head.steering.goal is not None):
            until = max(until, head.goal)  # only a stopped job takes a lower one
        is_idle = self._step and (0 < until <= self._step or exhausted(self.ledger, config.stream_ends))
        if other is not None and self._has_ended:
            at_first_rank(me.position, lambda: other.at_end(resumed, not is_idle, until)).check(me)
        if is_idle:
            earlier = at_first_rank(me.position, self._earlier)
            # A requeued batch script repeats its earlier stages, which end sooner.
            has_less_data = earlier is not None and earlier.config.stream_ends != config.stream_ends
            is_past_end = 0 < until < self._step or (until != self._step and has_less_data)
            changes = rate_changes(earlier, self._own, self._schedulers) if earlier and other is None else []
            if (what := listed(changes) if changes else self._ended_rates) and not is_past_end:
                why = f"the job has ended at step {self._step}, so changing {what} would train nothing"
                raise refusal(f"{why}: {self._remedy()}")
            self._warn(earlier, until=until)
            if self.may_refuse and (self._has_ended or (is_past_end and other is not None)):
                self._put_off, self._initial = [], None
                # The store takes only settings that it finds beside the checkpoints.
                is_known = resumed.joins and run is not None and config.digest() in run.config.digests()
                return self._is_alone or of_first_rank(is_known)
        elif resumed.loaded.short_schedule:
            raise MisfitError(resumed.loaded.short_schedule)
        elif me.launch and me.checkpoints and not (me.position or is_running):
            with contextlib.suppress(OSError):  # the proposed note then still leads to the job
                request(partial(renew_note, me.checkpoints, me.job_id))
        with _ending_at_errors(), self._in_initial_state(config):
            while self._put_off:
                self._put_off.pop(0)()
        return True

    def stay_out(self) -> int:
        """Give the script the job's last state, which the store would have led to. Return its step."""
        resumed, me = self._resumed, self._me
        step, _, path = resumed.newest_saved()
        assert path is not None and resumed.previous is not None, "only a job with a checkpoint has ended"
        if resumed.joins:
            with _ending_at_errors():
                load_state(resumed.request.trainee, path, me.position, me.ranks, all_buffers=True)
        ranks = resumed.previous.config.ranks_per_replica
        resumed.request.phase.stay_out(resumed.found.head, path, step, ranks)
        return step

    @contextlib.contextmanager
    def _in_initial_state(self, config: JobConfig) -> Iterator[None]:
        """Undo for this block what the script has written through ``.data`` since it made the Trainer.
        Restarts refuse a stored initial state that does not have the run's digest."""
        trainee, loaded = self._resumed.request.trainee, self._resumed.loaded
        path, initial, self._initial = loaded.state.path if loaded.state else loaded.path, self._initial, None
        if not self._put_off or self._is_alone or not path or state_digest(trainee) in config.initial_digest:
            yield
            return
        changed = copy_of(trainee)
        if initial is None:
            load_tensors(trainee, path, self._me.position, self._me.ranks)
        else:
            trainee.place.load(trainee.state(), initial)
            trainee.installed()
        yield
        trainee.place.load(trainee.state(), changed)
        trainee.installed()

    def left_loop(self, step: int) -> None:
        """Warn if the script ends by ``break``, and has trained nothing. One rank may call it alone."""
        if self._step and step <= self._step and self._me.replica == self._me.position == 0:
            self._warn(self._earlier())

    def stopped(self, step: int) -> None:
        """Warn if ``job.stop()`` has ended the job again in its first step. One rank may call it alone."""
        is_first_step = self._step and step == self._step + 1 and self._resumed.previous
        if is_first_step and self._me.replica == self._me.position == 0:
            self._warn(self._earlier(), "the job stops after one step, so the model is nearly")

    def _earlier(self) -> Run | None:
        with contextlib.suppress(OSError, BadCheckpoint):
            if (path := self._checkpoint) and (run := request(partial(trained_by, path, self._step))):
                return run
        return self._resumed.predecessor

    def _warn(
        self, earlier: Run | None, what: str = "no step is trained, and the model is", until: int = 0
    ) -> None:
        found = [f"until ({until})"] if 0 < until < self._step else []
        found += differences(earlier, self._own) if earlier else []
        if found and self._me.replica == self._me.position == 0:
            differs = f"although this start differs in {'; '.join(found)}"
            say(f"{what} the earlier launch's of step {self._step}, {differs}: {self._remedy()}")
        self._step = 0  # so that it is said once

    def _remedy(self) -> str:
        if not self._resumed.previous:
            return "steps count on in a branch, so raise until or epochs, or begin anew in another --folder"
        anew = (
            "give another --folder"
            if launched()
            else "resume from no checkpoint, or launch in a new --folder"
        )
        return f"for a new experiment, {anew}; to train on, raise until or epochs"
