"""Sums transformers' ``total_flos`` and TRL's ``num_tokens`` over all replicas and restarts of a job."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from ftruntime.train import Step, Update, job_size

FLOS: Final = "transformers/flos"
TOKENS: Final = "trl/tokens"
METRICS: Final = (FLOS, TOKENS)
COUNTER: Final = "_total_train_tokens"  # to which TRL's losses add the tokens of the whole replica


class Counts:
    """Keeps the counts of ``trainer`` in ``totals``, a dict of the job's state. Jobs of 0.11 lack them."""

    def __init__(self, trainer: Any, totals: dict[str, Any]) -> None:
        self._trainer = trainer
        self._totals = totals
        self._size = job_size()

    @contextmanager
    def microbatch(self, step: Step, inputs: Any) -> Iterator[None]:
        """Count the microbatch that the block trains."""
        before, size = getattr(self._trainer, COUNTER, 0), self._size
        yield
        tokens = (getattr(self._trainer, COUNTER, 0) - before) * size.replicas / size.data_ranks
        step.log(1.0, **{FLOS: float(self._trainer.floating_point_ops(inputs)), TOKENS: tokens})

    def add(self, update: Update) -> None:
        for name in METRICS:
            self._totals[name] = self._totals.get(name, 0.0) + update.sums.get(name, 0.0)

    def show(self) -> None:
        """Put the totals where the trainer reports them."""
        trainer = self._trainer
        trainer.state.total_flos = self._totals.get(FLOS, 0.0)
        if hasattr(trainer, COUNTER):
            setattr(trainer, COUNTER, tokens := round(self._totals.get(TOKENS, 0)))
            if "num_tokens" in (pending := trainer._metrics["train"]):
                pending["num_tokens"] = [tokens]
