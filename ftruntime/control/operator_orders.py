"""Implements the ``fthsdp tell`` commands that change the head: validates, writes and reports each one."""

import contextlib
import shlex
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from ftruntime.checkpoints._earlier_runs import earlier_checkpoints
from ftruntime.checkpoints._kept import protect
from ftruntime.checkpoints.catalogue import WITHDRAWN, BadCheckpoint, damage, folder_of, step_in
from ftruntime.checkpoints.inventory import checkpoints_of
from ftruntime.checkpoints.notes import write_note
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.rotation import note_forks
from ftruntime.checkpoints.runs import write_skips
from ftruntime.control.step_ledgers import read_ledgers
from ftruntime.observe import echo
from ftruntime.observe.sample_log import samples_of_steps
from ftruntime.protocol import steering
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint, Head
from ftruntime.protocol.ids import Replica, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.skips import ahead, merged
from ftruntime.stores.query import Connect, look

from .head_change import Order, change_head, current_head

POLL_S: Final = 0.25
REMIND_S: Final = 30.0  # interval between messages while a checkpoint is awaited
REVIVE_S: Final = 10.0  # time for the launcher to act


class OrderFailed(Exception):
    """Raised when an operator's command is valid but the job cannot carry it out. The message says why."""


class Operator:
    """Sends operator commands, such as save, to the job whose store is ``at``, and prints each outcome.

    The job's files are found in ``folder``, or else through the ``variables`` that its ranks have. Every
    method raises ConfigError, Unreachable, OrderFailed and OSError.
    """

    def __init__(self, at: Connect, folder: Path | None, variables: Mapping[str, str]) -> None:
        self._at = at
        self._folder = folder
        self._variables = variables

    def save(self, keep: bool, wait: bool) -> None:
        """Ask for a checkpoint and, if ``wait``, return only once it is recorded or has failed."""
        self._need_running("write a checkpoint")
        before = _failed_saves(look(self._at))
        request = self._give(lambda head: steering.save(head, keep)).steering.save
        assert request is not None
        print(f"asked for a checkpoint of step {request.step} or a later one", flush=True)
        for found in self._statuses("the checkpoint") if wait else ():
            head = current_head(self._at, self._folder)[0]
            if saved := next(filter(request.met_by, head.checkpoints), None):
                print(f"step {saved.step} is saved ({saved.name})")
                return
            for _, cause in _failed_saves(found) - before:
                raise OrderFailed(cause)
            if head.steering.save is None:
                raise OrderFailed("a later command has cancelled the checkpoint")

    def stop(self, step: Step | None = None) -> None:
        if step is None:
            self._need_running("stop")
        head = self._give(lambda head: steering.stop(head, step))
        print(f"the job stops after step {head.until}")

    def proceed(self) -> None:
        head = self._give(steering.proceed)
        print(f"the job goes on {f'to step {head.until}' if head.until else 'without an end'}")

    def go_back(self, step: Step, verify: bool) -> None:
        """Roll the job back to the checkpoint of ``step``. With ``verify``, check that checkpoint for damage
        first, because the rollback makes the replicas drop their newer state.
        """
        head = current_head(self._at, self._folder)[0]
        if 0 < step < head.chain[0].step:
            self._refuse_earlier_run(head, step)
        planned = steering.go_back(head, step).rollback
        assert planned is not None
        folder = self._checkpoints(head)
        if verify and folder is None:
            raise ConfigError(
                "the checkpoint cannot be verified: name the run's folder, set FTHSDP_CHECKPOINTS, or give "
                "--no-verify"
            )
        if verify and folder is not None:
            print(f"verifying {folder / planned.source}", flush=True)
            if problem := damage(folder / planned.source):
                raise OrderFailed(f"the job stays where it is, because {problem}")
        head = self._give_and_withdraw(lambda head: steering.go_back(head, step))
        back = head.rollback
        assert back is not None
        if folder is not None:
            with contextlib.suppress(OSError):  # the replicas note it too
                note_forks(folder, head.forks)
        print(f"the job rolls back from step {back.from_step} to step {back.to_step} ({back.source})")

    def _refuse_earlier_run(self, head: Head, step: Step) -> None:
        """Raise ConfigError with the way to ``step``, if earlier runs of the job have checkpoints. The head
        cannot list those, because each run has a lineage of its own."""
        earlier = {step_in(path): path for path in self._earlier_checkpoints(head)}
        if (path := earlier.get(step)) is not None:
            protect(path)  # or the save with which the job stops could displace it
            raise ConfigError(
                f"step {step} was saved by an earlier launch: stop the job, and launch it with an empty "
                f"--folder, as in new pods, and with --checkpoints {shlex.quote(str(path.parent.parent))} "
                f"--begin-with {shlex.quote(str(path))}"
            )
        if earlier:
            steps = sorted({*earlier, head.chain[0].step, *(one.step for one in head.checkpoints)})
            raise ConfigError(
                f"step {step} has no checkpoint: go back to one of {', '.join(map(str, steps))}"
            )

    def _earlier_checkpoints(self, head: Head) -> list[Path]:
        folder = self._checkpoints(head)
        try:
            return earlier_checkpoints(folder) if folder is not None and head.chain[0].step else []
        except BadCheckpoint as error:
            raise ConfigError(str(error)) from None

    def forget(self, step: Step) -> None:
        head = self._give_and_withdraw(lambda head: steering.forget(head, step))
        newest = f"that of step {head.checkpoints[-1].step}" if head.checkpoints else "its initial state"
        print(f"the job has forgotten the checkpoint of step {step}; its newest one is {newest}")

    def skip(self, first: Step, last: Step) -> None:
        """Look up the samples of the steps ``first`` to ``last``, and have the job skip them."""
        if not 0 < first <= last:
            raise ConfigError(f"there are no steps from {first} to {last}: the first step is 1")
        journals = (
            self._variables.get("FTHSDP_JOURNALS") if self._folder is None else self._folder / "journals"
        )
        if not journals:
            raise ConfigError(
                "the samples of a step are in the journals: name the run's folder, or set FTHSDP_JOURNALS"
            )
        head = current_head(self._at, self._folder)[0]
        samples = merged(self._samples(Path(journals), head, first, last))
        head = self._give(lambda head: steering.skip(head, samples))
        earlier: list[Path] = []
        try:
            write_skips(self._existing_checkpoints(head), head.steering.skips)
            earlier = self._earlier_checkpoints(head)
            for run in dict.fromkeys(path.parent for path in earlier):  # the job may go back to any of them
                write_skips(run, samples)
        except (OSError, ConfigError) as error:
            echo(f"warning: the command is not kept with the checkpoints, so repeat it later: {error}")
        count = sample_count(samples)
        print(f"the {count} samples of steps {first} to {last} are skipped from now on")
        # While the job is on its way back, the plan still shows the state that it gives up.
        ledgers = {c.step: c.ledger for c in head.checkpoints}
        if head.plan.base.step <= head.end.step:
            ledgers[head.plan.base.step] = head.plan.base.ledger
        clean = [step for step, ledger in ledgers.items() if sample_count(ahead(ledger, samples)) == count]
        if first <= head.chain[0].step:  # even this run's initial state has trained on them
            clean = [step for step in map(step_in, earlier) if step < first]
            if not clean:
                print(f"the model has trained on them, and the job has no checkpoint before step {first}")
                return
        if head.end.step not in clean and (clean or len(head.chain) > 1):
            where = [str(self._folder)] if self._folder else [self._at.store, "--job", self._at.job]
            command = f"fthsdp tell {shlex.join(where)} go-back {max(clean, default=0)}"
            print(f"the model has trained on them; to undo that: {command}")

    def _samples(self, journals: Path, head: Head, first: Step, last: Step) -> list[SampleRange]:
        """Look the steps up in the ranks' logs, or else in the launcher's ledgers."""
        try:
            return samples_of_steps(journals, head, first, last)
        except ConfigError:
            if self._folder is None:
                raise
            ledgers = read_ledgers(self._folder / "lives")
            ledgers.see(head)
            if (known := ledgers.known_around(first, last)) is None:
                raise
        if known != (first, last):
            raise ConfigError(
                f"the samples of steps {first} to {last} are known only together with those of steps around "
                f"them: run fthsdp tell {shlex.quote(str(self._folder))} skip {known[0]} {known[1]}"
            )
        return ledgers.samples(first, last)

    def revive(self, replicas: Iterable[Replica]) -> None:
        """Have the launcher start ``replicas`` again, and wait until it has."""
        self._need_running("revive a replica; fthsdp launch starts all of them")
        wanted = sorted(set(replicas))
        rows = look(self._at)["replicas"]
        for replica in wanted:
            if replica >= len(rows):
                raise ConfigError(f"the job has no replica {replica}: it has 0 to {len(rows) - 1}")
            if not rows[replica].get("given_up"):
                raise OrderFailed(f"replica {replica} is {rows[replica]['state']}, and not out of retries")
        self._give(lambda head: steering.revive(head, wanted))
        deadline = time.monotonic() + REVIVE_S
        for found in self._statuses("the launcher"):
            if not any(found["replicas"][replica].get("given_up") for replica in wanted):
                print(f"replica {', '.join(map(str, wanted))} starts again")
                return
            if time.monotonic() > deadline:
                raise OrderFailed("the launcher has not started it, or it has failed again: see its output")

    def _give(self, order: Order) -> Head:
        head, served = change_head(self._at, self._folder, order)
        if not served:
            print("the job is not running: the command takes effect when it is launched again")
        return head

    def _give_and_withdraw(self, order: Order) -> Head:
        """Apply the operator command ``order`` to the head, and return the new head. Mark the checkpoints
        that it removes as withdrawn, so that no job resumes from them."""
        before: tuple[Checkpoint, ...] = ()

        def noting(head: Head) -> Head:
            nonlocal before
            before = head.checkpoints
            return order(head)

        head = self._give(noting)
        for name in (checkpoint.name for checkpoint in before if checkpoint not in head.checkpoints):
            try:
                folder = self._existing_checkpoints(head)
                if not (folder / name).exists():
                    raise OSError(f"it is not in {folder}")
                write_note(folder / name / WITHDRAWN, True)
            except (OSError, ConfigError) as error:
                echo(f"warning: {name} cannot be marked as withdrawn, so a job may begin with it: {error}")
        return head

    def _checkpoints(self, head: Head) -> Path | None:
        """Return the folder that holds the checkpoints of ``head``, if it is known."""
        if self._folder is not None:
            return folder_of(checkpoints_of(self._folder), head.chain[0].lineage)
        given = self._variables.get("FTHSDP_CHECKPOINTS")
        return folder_of(location(given), head.chain[0].lineage) if given else None

    def _existing_checkpoints(self, head: Head) -> Path:
        """Return the folder with the checkpoints of ``head``. Raises OSError if it is unknown or missing."""
        if (folder := self._checkpoints(head)) is None:
            raise OSError("FTHSDP_CHECKPOINTS is not set")
        if not folder.exists():
            raise OSError(f"{folder} is missing")
        return folder

    def _need_running(self, what: str) -> None:
        if not current_head(self._at, self._folder)[1]:
            raise OrderFailed(f"the job is not running, so it cannot {what}")

    def _statuses(self, awaited: str) -> Iterator[dict[str, Any]]:
        """Poll and yield the job's status for ever, with a periodic message "waiting for ``awaited``"."""
        remind_at = time.monotonic() + REMIND_S
        while True:
            found = look(self._at)
            yield found
            if time.monotonic() > remind_at:
                remind_at += REMIND_S
                echo(f"waiting for {awaited}; the job is {found['status']} at step {found['step']}")
            time.sleep(POLL_S)


def _failed_saves(found: dict[str, Any]) -> set[tuple[int, str]]:
    return {(row["round"], row["cause"]) for row in found["failures"] if row["kind"] == "unsaved"}
