"""Judges a launch that has ended: its exit status, its record and its last lines. It does no I/O."""

import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, NamedTuple

from ftruntime.observe.sample_log import describe_samples
from ftruntime.protocol.going_back import describe_saved, saved_step
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Step

from .job_view import JobView
from .supervisor import ProcessState

STEPS_LOST: Final = 3  # exit status
Level = Literal["info", "warning", "error"]
EndState = Literal["ended", "stopped", "failed"]


@dataclass
class Interruption:
    """Says why a launch was ended before its replicas were. Of the two reasons, only the first is set."""

    is_early: bool = False  # some replica was not done by then
    was_signalled: bool = False
    asked_to_stop: str = ""
    gave_up: str = ""


class LastFacts(NamedTuple):
    """What a launcher reads of the job in ``folder`` once its ranks are gone."""

    folder: Path
    head: Head | None  # with the checkpoints that were saved without the store
    status: Mapping[str, object]  # of ``fthsdp status``; empty if the store cannot tell
    has_joined: bool  # some rank has made a Trainer
    script_has_stopped: bool  # ``job.stop()`` is known to have set the last step


class Outcome(NamedTuple):
    """Exit ``status`` 1 does not tell a job that has failed from one that was stopped, so ``state`` does.
    ``failed_step`` is the one that the last ``lines`` offer to skip, or 0."""

    status: int
    state: EndState
    reason: str
    lines: list[tuple[Level, str]]
    failed_step: Step


def has_succeeded(view: JobView, interruption: Interruption) -> bool:
    """Return whether the job has trained to the end. Exit statuses are not enough: a script with its own
    signal handler may exit with 0 when interrupted."""
    is_done = view.all_are(ProcessState.DONE) and not interruption.is_early
    return is_done and not view.supervisor.due_work.failure(has_ended=True)


def loses_steps(view: JobView, interruption: Interruption, head: Head | None) -> bool:
    """Return whether the job should have saved its newest step, and has not."""
    if head is None or saved_step(head) >= head.end.step or has_succeeded(view, interruption):
        return False
    return head.finished or interruption.was_signalled


def outcome(view: JobView, interruption: Interruption, facts: LastFacts) -> Outcome:
    head, progress, given_up = facts.head, view.supervisor.progress, view.in_state(ProcessState.AWAY)
    succeeded, loses = has_succeeded(view, interruption), loses_steps(view, interruption, head)
    saved = [_saved_line(view, head, facts.status, succeeded, loses)] if head else []
    failures = _failure_lines(view, facts.has_joined)

    is_stopped = head is not None and head.finished and head.steering.goal is not None
    asked = interruption.asked_to_stop
    if is_stopped and (succeeded or not facts.script_has_stopped):  # ``job.stop()`` excuses no failure
        asked = "fthsdp tell or job.stop() has stopped the job"
    # A replica that trained the last step and is given up has failed after the loop, as in an export.
    last = {member.replica for member in head.end.contributors} if head and head.finished else set()
    has_failed = interruption.gave_up or loses or any(replica.number in last for replica in given_up)
    state: EndState = "failed"
    reason = "\n".join(filter(None, [*saved * loses, interruption.gave_up, *failures]))
    if succeeded and not is_stopped:
        state, reason = "ended", ""
    elif asked and not has_failed:
        state, reason = "stopped", asked

    step = 0
    if view.head and not view.head.finished and progress.samples and given_up:
        step = progress.highest + 1
        skip = f"fthsdp tell {shlex.quote(str(facts.folder))} skip {step}"
        what = f"step {step} was not reached, and {describe_samples(progress.samples)} were being trained"
        failures.insert(0, f"{what}. If they are the cause, run `{skip}` and relaunch")
    lines: list[tuple[Level, str]] = [("info", line) for line in saved if not loses]
    lines += [("warning" if succeeded else "error", line) for line in failures + saved * loses]
    if len(view.replicas) > 1 and (versions := facts.status.get("mixed_versions")):
        lines.insert(0, ("warning", str(versions)))
    return Outcome(0 if succeeded else STEPS_LOST if loses else 1, state, reason, lines, step)


def _saved_line(view: JobView, head: Head, status: Mapping[str, object], succeeded: bool, loses: bool) -> str:
    is_unsaved = saved_step(head) < head.end.step
    has_ended = head.finished and (succeeded or is_unsaved)
    line = f"the job has {'ended' if has_ended else 'stopped'}, and {describe_saved(head)}"
    if loses and status.get("unsaved"):
        line += f"; the last attempt to save has failed: {status['unsaved']}"
    elif loses and not head.finished:
        line += "; the last save was interrupted, or did not advance"
    elif is_unsaved and succeeded and not head.finished:
        line += "; the script has left its loop without a save: end the job with job.stop()"
    loss = view.supervisor.due_work.loss(before=math.inf if head.finished else saved_step(head))
    return f"{line}; {loss}" if loss else line


def _failure_lines(view: JobView, has_joined: bool) -> list[str]:
    """Describe why the launcher stopped restarting replicas, in one line for each distinct reason."""
    is_done = view.all_are(ProcessState.DONE)
    if is_done and not has_joined and len(view.replicas) > 1:
        page = "docs/train.md in fthsdp's sources"
        return [f"the script made no fthsdp.Trainer, so replicas shared nothing ({page})"]
    away: dict[str, list[str]] = {}
    for replica in view.in_state(ProcessState.AWAY):
        away.setdefault(replica.reason, []).append(str(replica.number))
    lines = [f"the job has failed at replica {', '.join(names)}: {why}" for why, names in away.items()]
    failure = view.supervisor.due_work.failure(has_ended=is_done)
    return [f"the job has failed: {failure}"] * bool(failure) + lines
