"""Decides whether a *plain* script, which has no Trainer, may be restarted unasked. It does no I/O.

Such a script keeps its own checkpoints, and overwrites them if it starts over. So until it has shown that it
resumes, the ranks of each restart check that first (``resume_check.py``). An exception that repeats
itself without a new checkpoint ends the job, since each further start would cost a whole training.
"""

from typing import Final

from ftruntime.health.step_count import Earlier, StepCount

from .failure import Cause, Ended, Failure

REMEDY: Final = "give --max-restarts to restart it anyway"
TO_RESUME: Final = (
    "if it needs arguments for that, launch it again with its newest checkpoint in its own arguments, and "
    "for later restarts give fthsdp launch --resume='--resume {file}' or the like; "
    "--max-restarts restarts it anyway, and may overwrite its checkpoints"
)
TO_LOAD: Final = (
    "give --resume the arguments that make it do so, or give another --folder for a new experiment; "
    "--max-restarts starts it anyway, and may overwrite its checkpoints"
)


class PlainScript:
    """Follows the script of a job of one replica through its restarts.

    is_expected:  the script is taken for a plain one even before its first step
    is_asked:     the user has asked for restarts
    count:        of the newest life
    refusal:      why the newest life was not started, if no restart can help
    """

    def __init__(self, is_expected: bool, is_asked: bool) -> None:
        self._is_expected = is_expected
        self._is_asked = is_asked
        self._first = StepCount()  # of the first life that took a step
        self._saves = 0  # of the life that has saved most often
        self._has_resumed = self._is_watched = self.has_trainer = False
        self._failure = ""  # the one before the newest life
        self._errors: set[int] = set()  # those that have ended a life since the last checkpoint
        self.count = StepCount()
        self.refusal = ""

    @property
    def is_plain(self) -> bool:
        return not self.has_trainer and (self._is_expected or self._first.step > 0)

    def see(self, count: StepCount) -> None:
        self.has_trainer |= count.has_trainer
        self._is_watched |= count.is_watched
        self.count = StepCount() if self.has_trainer else count
        self._saves = max(self._saves, count.saves)
        if not self._first.step:
            self._first = self.count
        elif count.loaded_at or count.began > self._first.began:
            self._has_resumed = True

    def has_saved(self, since: float) -> None:
        """Take in that the script has trained and saved ``since`` a Unix time, perhaps in another launch."""
        if not self._first.step:
            self._first = StepCount(step=1, began_at=since)
            self._saves = 1

    def earlier(self, launched_at: float) -> Earlier | None:
        """Return the work that the next life has to continue, or None if there can be none."""
        if self.has_trainer or not (self._failure or self._first.step):
            return None
        first = self._first
        return Earlier(
            since=first.began_at or launched_at,
            has_stepped=first.step > 0,
            began=first.began,
            saves=self._saves,
            must_resume=not (self._is_asked or self._has_resumed),
        )

    def failed(self, end: Failure, cause: Cause, was_long: bool = False) -> str:
        """Take in the end of a life. Return why the script must not be restarted, or "". A life that
        ``was_long`` may have trained unseen, as in another process."""
        before, self._failure = self._failure, end.reason
        if refusal := self.refusal:
            self.refusal = ""  # an operator may revive the replica
            return refusal
        if self.count.starts_over and not before:
            return f"the script was stopped, because it did not load its checkpoint: {TO_LOAD}"
        if self.count.starts_over:
            return f"{before}; its restart was stopped, because the script did not resume: {TO_RESUME}"
        if not self._is_asked and self._count_error(end, cause):
            return f"{end.reason}; two starts have trained and failed so, without a new checkpoint: {REMEDY}"
        if self._is_asked or self._first.step or cause is Cause.JOB_ENDS or not self.is_plain:
            return ""
        if was_long or (cause is Cause.FAILURE and not self._is_watched):
            return f"{end.reason}; it took no optimizer step, so nothing shows that it would resume: {REMEDY}"
        return ""

    def _count_error(self, end: Failure, cause: Cause) -> bool:
        """Remember the newest life's exception. Return whether it has come before, with no save since."""
        count = self.count
        is_of_script = cause is Cause.FAILURE and end.how is Ended.ERROR and not end.gpu_error
        error = count.error if is_of_script else 0
        saves_unseen = self._has_resumed and not self._saves
        if count.saves or count.has_written or saves_unseen:
            self._errors.clear()
        is_repeated = error in self._errors
        if error:
            self._errors.add(error)
        return is_repeated
