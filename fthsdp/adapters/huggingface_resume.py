"""Resumes a job from what ``resume_from_checkpoint`` names (docs/frameworks.md).

The ``trainer_state.json`` of each ``checkpoint-N`` names the job that wrote it. That job's own checkpoints
continue it bitwise identically. If they are gone, a new job begins with the files in ``checkpoint-N``.
"""

import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from ftruntime.checkpoints.earlier_notes import earlier_saves
from ftruntime.resume.alone import Export
from ftruntime.system.formats import refusal
from ftruntime.train import ConfigError, Trainer, final_refusals
from ftruntime.train.checkpoints.stored_values import values_for
from ftruntime.train.membership.restarts import Request

from .evaluations import BEST, folder_of, forget_later_evaluations, write_evaluation

STATE: Final = "trainer_state.json"  # transformers writes it last
WRITER: Final = "fthsdp"  # among the states of callbacks, which is where transformers accepts any name


class ResumedTrainer(Trainer):
    """A Trainer that keeps its checkpoints and resumes as ``request`` says."""

    _holds_hook_errors = False  # a callback may raise to reject an update

    def __init__(self, request: Request, *args: Any, **kwargs: Any) -> None:
        self._request = request
        super().__init__(*args, **kwargs)

    @property
    def is_alone(self) -> bool:
        return self._mode.standalone is not None

    def as_writer(self) -> dict[str, Any]:
        """Describe this job for a ``checkpoint-N``. Only rank 0 knows whether its step tells its samples."""
        head, batch = self._process.head, self.config.replicas * self.config.samples_per_step
        skips = head and (head.steering.skips or sum(head.plan.base.ledger) != head.plan.base.step * batch)
        place = str(self.me.checkpoints.resolve()) if self.is_alone and self.me.checkpoints else ""
        return {"format": 1, "job": self.me.job_id, "key": self.key, "place": place, "irregular": bool(skips)}

    def note_export(self, step: int) -> None:
        if self._mode.standalone is not None:
            self._mode.standalone.note(exported=step)


class Resume:
    """What the transformers ``trainer`` was ``given`` as ``resume_from_checkpoint``. ``loaded`` is called
    with its trainer_state.json if the job begins with the files of that checkpoint. Raises ConfigError."""

    @final_refusals()
    def __init__(self, trainer: Any, given: Any, loaded: Callable[[dict[str, Any]], None]) -> None:
        self._trainer = trainer
        self._loaded = loaded
        output_dir = Path(trainer.args.output_dir).resolve()
        self.request = Request(output_dir)
        self.checkpoint = _complete(given, output_dir) if given else None
        self._state = _state_in(self.checkpoint) if self.checkpoint else {}
        if not given:
            return
        source = self.checkpoint.parent if self.checkpoint else output_dir
        # save_total_limit may have deleted it since the job began, which matters only if it must be loaded.
        step = self._state.get("global_step", -1) if self.checkpoint else 0
        writer = (self._state.get("stateful_callbacks") or {}).get(WRITER, {})
        if why := refusal(writer.get("format", 1), 1):
            raise ConfigError(f"{self.checkpoint}: {why}")
        if not writer and (save := earlier_saves(source).get(step)):
            writer = {"job": save.job.job_id, "place": save.job.place}
        self._is_irregular = writer.get("irregular", False)
        export = Export(step, writer.get("job", ""), source == output_dir)
        self.request = Request(
            output_dir, export, source, writer.get("place", ""), self._load if step else None
        )

    def stored_values(self, name: str) -> list[dict[str, str]]:
        return values_for(self.request, name, self._trainer.job_options.get("job", "job"))

    @property
    def log_history(self) -> list[dict[str, Any]]:
        """The entries of the checkpoint that was given, unless the job has begun before it."""
        is_past = self._state.get("global_step", 0) <= self._trainer.job.step
        return list(self._state.get("log_history", [])) if is_past else []

    def has_exported(self, step: int) -> bool:
        """Return whether the job has resumed from the ``checkpoint-N`` of ``step``, or written all of it."""
        state = _state_in(Path(self._trainer.args.output_dir, f"checkpoint-{step}"))
        key = (state.get("stateful_callbacks") or {}).get(WRITER, {}).get("key")
        return bool(step == self._state.get("global_step") or key == self._trainer.job.key)

    def joined(self) -> None:
        """Give the job the evaluations of its past."""
        trainer = self._trainer
        job = trainer.job
        if job.me.position:
            return
        if job.is_alone:
            forget_later_evaluations(trainer, job.step)
        if job.step and job.step == self._state.get("global_step") and not folder_of(trainer).exists():
            # A branch knows the best model so far, and its callbacks begin anew, as with the stock Trainer.
            vars(trainer.state).update({name: self._state.get(name) for name in (*BEST, "global_step")})
            folder_of(trainer).mkdir(parents=True, exist_ok=True)
            write_evaluation(trainer, 0)

    @final_refusals()
    def _load(self) -> None:
        trainer, checkpoint = self._trainer, self.checkpoint
        assert checkpoint is not None
        lacks = ""
        if not self._state:
            lacks = f"lacks {STATE}"
        elif trainer.is_fsdp_enabled or trainer.job_options.get("offload"):
            lacks = "cannot be loaded with FSDP or offload"
        elif not all((checkpoint / name).exists() for name in ("optimizer.pt", "scheduler.pt")):
            lacks = "lacks optimizer.pt or scheduler.pt"
        elif trainer.job_options.get("state"):
            lacks = "lacks what was given as state="
        elif self._is_irregular:
            lacks = "is of a job that has skipped samples or changed its batch"
        elif hasattr(trainer.optimizer, "train"):
            lacks = "holds the weights that a schedule-free optimizer evaluates"
        elif abs(trainer._epochs.epoch_at(self._state["global_step"]) - self._state["epoch"]) > 1e-6:
            lacks = "" if trainer._epochs.is_stream else "was trained with another batch or other data"
        if lacks:
            raise ConfigError(
                f"resume_from_checkpoint is {checkpoint}, which {lacks}, and fthsdp's own checkpoint of that "
                "step is not there: restore that, or load the weights with from_pretrained and begin anew"
            )
        logging.getLogger("fthsdp").info(
            "the job has no checkpoint of its own, and begins with %s", checkpoint
        )
        trainer._load_from_checkpoint(str(checkpoint))
        trainer._load_optimizer_and_scheduler(str(checkpoint))
        if trainer.accelerator.scaler is not None:
            trainer._load_scaler(str(checkpoint))
        self._loaded(self._state)


def _complete(given: Any, output_dir: Path) -> Path | None:
    """Return the checkpoint that ``given`` names. If that is the last in ``output_dir`` and a kill has cut it
    short, return the one before it, if any."""
    numbered = [path for path in output_dir.glob("checkpoint-*") if path.name.partition("-")[2].isdecimal()]
    numbered.sort(key=lambda path: (len(path.name), path), reverse=True)
    if given is True or Path(given).resolve() in numbered[:1]:
        return next(filter(_state_in, numbered), None)
    return Path(given).resolve()


def _state_in(checkpoint: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((checkpoint / STATE).read_bytes()))
    except FileNotFoundError, NotADirectoryError, ValueError:
        return {}
