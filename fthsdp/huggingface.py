"""Makes the Trainer of transformers, or one of TRL's, train as a replica of a job (docs/frameworks.md).

    trainer = fault_tolerant(Trainer)(model=model, args=args, train_dataset=dataset)

The trainer keeps its model, loader, loss, optimizer and callbacks. Only its inner loop is replaced.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Any, ClassVar, TypeVar, cast
from unittest.mock import patch

import torch

from ftruntime.train import ConfigError, Step, Trainer, Update, job_size
from ftruntime.train.feeds.samplers import order_of

from .adapters.evaluations import read_evaluations, write_evaluation
from .adapters.huggingface_checks import AFTER_BEST, NOT_CALLED, check_trainer
from .adapters.options import with_options
from .adapters.versions import require

require("transformers")

import transformers  # noqa: E402

__all__ = ["fault_tolerant"]
T = TypeVar("T")


def fault_tolerant(trainer_class: type[T], **options: Any) -> type[T]:
    """Return a subclass of ``trainer_class`` whose ``train`` joins the job.

    ``options`` are more arguments of fthsdp's ``Trainer``, such as ``config``. That is in ``trainer.job``.
    """
    if not (isinstance(trainer_class, type) and issubclass(trainer_class, transformers.Trainer)):
        raise ConfigError("give fault_tolerant the class of the trainer: fault_tolerant(Trainer)(model=...)")
    for name, remedy in NOT_CALLED.items():
        if getattr(trainer_class, name) is not getattr(transformers.Trainer, name):
            raise ConfigError(f"{trainer_class.__name__} overrides {name}, which a job never calls: {remedy}")
    return cast(type[T], type(trainer_class.__name__, (_Replica, trainer_class), {"job_options": options}))


class _Replica(transformers.Trainer):  # type: ignore[misc]
    """Runs callbacks in the hooks of an update, which a replica that catches up runs too. Evaluations and
    exports follow in the next step's body, at one replica."""

    job_options: ClassVar[dict[str, Any]]
    _writes = True  # whether this replica writes and reports

    def _inner_training_loop(
        self, *unused: Any, resume_from_checkpoint: Any, trial: Any, ignore_keys_for_eval: Any, **more: Any
    ) -> Any:
        check_trainer(self, resume_from_checkpoint, trial)
        self._ignore_keys = ignore_keys_for_eval
        model = self._join()
        self._began_s = time.time()
        self.control.should_evaluate = self.args.eval_on_start
        for step in self.job.steps(until=self.state.max_steps):
            self._at_step(step.number)
            if step.first_attempt:
                self._begin_step(step)
            for count, inputs in enumerate(step, 1):
                self._train_microbatch(model, step, inputs)
                if step.first_attempt and count < self.args.gradient_accumulation_steps:
                    self._event("on_substep_end")
        return self._finish()

    def _join(self) -> Any:
        """Prepare the model and the optimizer as transformers does, make the job, and return the model."""
        args = self.args
        with patch.object(self.accelerator, "prepare", lambda loader: loader):
            loader = self.get_train_dataloader()
        seed = args.seed if args.data_seed is None else args.data_seed
        loader.generator = loader.generator or torch.Generator().manual_seed(seed)
        size = job_size(loader, args.gradient_accumulation_steps)
        if args.max_steps <= 0 and not size.steps_per_epoch:
            raise ConfigError(f"max_steps is {args.max_steps}, and the data has no length: set max_steps")
        self._epoch_steps = order_of(loader).size / size.global_batch if size.steps_per_epoch else math.inf
        rounded = math.floor if args.dataloader_drop_last else math.ceil
        steps = args.max_steps if args.max_steps > 0 else rounded(args.num_train_epochs * self._epoch_steps)
        whole_epochs = args.max_steps <= 0 and args.num_train_epochs % 1 == 0
        self._samples = steps * size.global_batch
        self._init_training_state(steps, 0, math.ceil(steps / self._epoch_steps), None, None)
        with patch.object(self.accelerator, "prepare", partial(self._prepare, self.accelerator.prepare)):
            model, _ = self._prepare_for_training(steps, loader, None)
        self._train_mode()
        self._initial_num_input_tokens_seen = self._initial_global_step = self._total_loss_scalar = 0
        self._event("on_train_begin")  # before the job is made, since a callback may change the model
        self._event("on_epoch_begin")
        self._loss = {"total": 0.0, "logged": 0.0, "logged_step": 0}
        own = {
            "epochs": int(args.num_train_epochs) if whole_epochs and not args.dataloader_drop_last else None,
            "accumulation": args.gradient_accumulation_steps,
            "batch": "constant",
            "scheduler": self.lr_scheduler,
            "max_norm": args.max_grad_norm or 0.0,
            "before_update": self._before_update,
            "after_update": self._after_update,
            "save_every": self._save_every(size.steps_per_epoch),
            "state": {"train_loss": self._loss},
        }
        self.job = Trainer(model, self.optimizer, data=loader, **with_options(own, self.job_options))
        return model

    def _save_every(self, epoch_steps: int) -> int:
        """Return the steps between fthsdp's checkpoints, which are as frequent as those of transformers."""
        args = self.args
        if args.save_strategy == "no":
            return 0
        best = args.save_strategy == "best"
        by_epoch = (args.eval_strategy if best else args.save_strategy) == "epoch"
        every: int = epoch_steps if by_epoch else self.state.eval_steps if best else 0
        return every or int(self.state.save_steps)

    def _prepare(self, prepare: Any, *objects: Any) -> Any:
        """Apply mixed precision, FSDP2 and compilation, but no DistributedDataParallel and no wrapper of the
        optimizer."""
        *models, optimizer = objects
        if not models:  # it was sharded when it was loaded
            return optimizer
        if self.is_fsdp_enabled:
            return prepare(*objects)[0], optimizer
        return self.accelerator.prepare_model(*models, evaluation_mode=True), optimizer

    def _begin_step(self, step: Step) -> None:
        self._set_writes(step.main_replica)
        if step.main_replica and (self.control.should_evaluate or self.control.should_save):
            with self.job.pause():
                self._evaluate_and_save()
                self._train_mode()
        if self.control.should_training_stop:
            self.job.stop()
        self._event("on_step_begin")

    def _train_microbatch(self, model: Any, step: Step, inputs: Any) -> None:
        """Run the trainer's own ``training_step`` for a mean loss, whose backward pass goes to ``step``."""
        self.current_gradient_accumulation_steps = 1
        with patch.multiple(self.args, average_tokens_across_devices=False, gradient_accumulation_steps=1):
            _, items = self.get_batch_samples(iter([inputs]), 1, self.args.device)
            weight = None if self.loss_is_scaled_for_ga is False else items
            with patch.object(self.accelerator, "backward", lambda loss: step.backward(loss, weight)):
                self.training_step(model, inputs, None if items is None else items + (items == 0))

    def _before_update(self, update: Update) -> None:
        self._at_step(update.step - 1)
        self.state.is_world_process_zero = self.state.is_local_process_zero = update.is_main
        self.control._new_step()  # a replica that catches up has had no on_step_begin
        self._event("on_pre_optimizer_step")

    def _after_update(self, update: Update) -> None:
        self._event("on_optimizer_step")
        epoch = int(self.state.epoch)
        self._at_step(update.step)
        self._event("on_step_end")
        last = update.step == self.state.max_steps
        if ends_epoch := last or int(self.state.epoch) > epoch:
            self._event("on_epoch_end")
        self._log_update(update, ends_epoch)
        if ends_epoch and not last:
            self._event("on_epoch_begin")

    def _log_update(self, update: Update, ends_epoch: bool) -> None:
        """Log the mean loss since the last scheduled entry. The sums are state, for the next main rank."""
        loss = self._loss
        steps = update.step - loss["logged_step"]
        before = (loss["total"] - loss["logged"]) / max(steps - 1, 1)
        loss["total"] += update.loss if math.isfinite(update.loss) else before
        if self.control.should_log:
            mean = (loss["total"] - loss["logged"]) / steps
            self.log({"loss": mean, "grad_norm": update.grad_norm, "learning_rate": update.lr})
        # Not by should_log, which a callback may set at one replica only.
        by_steps = self.args.logging_strategy == "steps"
        due = update.step % self.state.logging_steps == 0 if by_steps else ends_epoch
        if due or (update.step == 1 and self.args.logging_first_step):
            loss.update(logged=loss["total"], logged_step=update.step)

    def _evaluate_and_save(self) -> None:
        read_evaluations(self)
        evaluates = self.control.should_evaluate
        self.control.should_log = False
        self._maybe_log_save_evaluate(None, None, self.model, None, 0, self._ignore_keys, self._began_s)
        if evaluates and self.args.should_save:
            write_evaluation(self)

    def _finish(self) -> Any:
        """Evaluate and save at the main replica, which may have just restarted. All load the best model."""
        self._at_step(self.job.step)
        self._set_writes(self.job.in_main_replica)
        if self.args.load_best_model_at_end:
            self.job.refuse_next_phase(AFTER_BEST)
        if self._writes:
            self.control.should_evaluate = self.args.eval_strategy != "no"
            self.control.should_save = self.args.save_strategy != "no"
            self._evaluate_and_save()
        elif self.args.load_best_model_at_end:  # it cannot wait for the main replica, which may die
            read_evaluations(self)
            if self._determine_best_metric(self._evaluate(None, self._ignore_keys), None):
                self.state.best_model_checkpoint = None
        self._tr_loss = torch.tensor(self._loss["total"])
        with patch.object(
            self.args, "save_total_limit", self.args.save_total_limit if self._writes else None
        ):
            return self._finalize_training(None, self._samples, self._began_s)

    def _train_mode(self) -> None:
        """Undo an evaluation's swap of weights by a schedule-free optimizer."""
        getattr(self.optimizer, "train", lambda: None)()

    def _at_step(self, number: int) -> None:
        self.state.global_step = number
        self.state.epoch = number / self._epoch_steps

    def _set_writes(self, writes: bool) -> None:
        self._writes = writes
        self.state.is_world_process_zero = self.state.is_local_process_zero = self.is_world_process_zero()

    def _event(self, name: str) -> None:
        self.control: Any = getattr(self.callback_handler, name)(self.args, self.state, self.control)
        if self.control.should_epoch_stop and not self.control.should_training_stop:
            raise ConfigError("a callback sets should_epoch_stop, but a job skips no samples: leave it out")

    def is_world_process_zero(self) -> bool:
        return self._writes and bool(super().is_world_process_zero())

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        if self._writes:
            super().save_model(*args, **kwargs)
