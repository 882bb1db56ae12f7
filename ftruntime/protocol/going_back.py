"""The messages that tell an operator which steps a job loses, and which are saved (design 3.2)."""

from .effects import Effect, Note
from .head import Head
from .ids import Round, Step

SOURCES = {"live": "the state that a replica still holds", "initial": "its initial state"}


class Announcer:
    """Makes a leader log each rollback once, and each new reason why it cannot read a checkpoint.

    ``problem`` is the latest such reason, or "" once a state was fetched.
    """

    def __init__(self) -> None:
        self._rollback: Round | None = None  # the round of the latest rollback seen; None before any head
        self.problem = ""

    def see(self, head: Head, out: list[Effect]) -> None:
        """Log the latest rollback once. A rollback from before this process started is logged only if it
        opened the current round."""
        latest = 0 if head.rollback is None else head.rollback.round
        if latest != self._rollback and latest and (self._rollback is not None or latest == head.round):
            out.append(Note("rollback", head.round, describe_rollback(head)))
        self._rollback = latest

    def unreadable(self, head: Head, name: str, reason: str, out: list[Effect]) -> None:
        """Announce that this replica has failed to restore checkpoint ``name``."""
        problem = f"cannot read checkpoint {name}: {reason}"
        if problem != self.problem:
            self.problem = problem
            remedy = remedy_for_unreadable(name, head.plan.base.step)
            out.append(Note("unreadable", head.round, f"{problem}; if no replica can, {remedy}"))

    def describe_stranded(self, head: Head) -> str:
        """Say why this replica cannot get the final state of a finished job."""
        end = f"the job is over at step {head.end.step} ({head.end.lineage[:8]})"
        if self.problem:
            return f"{end}, and this replica {self.problem}"
        if name := head.stored(head.end.lineage):
            return f"{end}, and this replica has not been able to get it from checkpoint {name}"
        return (
            f"{end}, and the replicas that had that state have exited without saving it: to train the last "
            "steps again, start all replicas"
        )


def remedy_for_unreadable(name: str, step: Step) -> str:
    """Say what an operator can do about the checkpoint ``name`` of ``step``."""
    forget = f", or give it up with `fthsdp tell FOLDER forget {step}`"
    return "make it readable" + ("" if name == "initial" else forget)


def describe_rollback(head: Head) -> str:
    """Say from which step to which the latest rollback of ``head`` went, and why."""
    back = head.rollback
    assert back is not None, "only a rollback is announced"
    source = SOURCES.get(back.source, f"checkpoint {back.source}")
    if back.source == "live" and back.to_lineage == head.chain[0].lineage:  # every new process holds it
        source = SOURCES["initial"]
    why = f"no reachable replica holds step {back.from_step}, and it has no readable checkpoint"
    if head.sent_back:
        why = "an operator ordered it"
    return f"the job rolls back from step {back.from_step} to step {back.to_step} ({source}): {why}"


def saved_step(head: Head) -> Step:
    """Return the step at which the job would continue if all of its processes ended now."""
    return max([head.chain[0].step, *(checkpoint.step for checkpoint in head.checkpoints)])


def describe_skipping(head: Head) -> str:
    """Return the error message for a job whose last updates were skipped for non-finite gradients.

    Return "" if fewer than two were skipped. A single skip is normal, because a dynamic loss scale grows
    until it overflows.
    """
    if head.skipped < 2:
        return ""
    good = [checkpoint.name for checkpoint in head.checkpoints if checkpoint.rotates or checkpoint.milestone]
    last_good = good[-1] if good else "the initial one"
    return (
        f"the gradients of the last {head.skipped} steps were not finite, so no update has been made since "
        f"step {head.end.step - head.skipped}; the last good state is {last_good}"
    )


def describe_saved(head: Head) -> str:
    """Say whether the end of the chain is saved, and otherwise which steps are not."""
    end = head.end.step
    saved = saved_step(head)
    where = f"checkpoint {head.checkpoints[-1].name}" if head.checkpoints else "the job's initial state"
    if saved == end:
        return f"step {end} is saved ({where})"
    lost = f"step {end} is" if end == saved + 1 else f"steps {saved + 1} to {end} are"
    return f"{lost} not saved: the newest saved state is step {saved} ({where})"
