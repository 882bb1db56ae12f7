"""The suite's training script, with the habits that only drawn jobs have.

It runs in the job's folder, where ``DrawnTrial`` has put it beside the files of ``conformance/whole_jobs``.

    swap:         evaluates with the averaged weights in ``job.pause()``, at length while a replica is away
    edited_rate:  one replica restarts with another learning rate
    unsaved:      has state that a restart resets (``unsaved.py``)
    noise:        changes the last bits of every kernel's result (``noise.py``)
"""

import os
from contextlib import contextmanager, nullcontext

from .noise import NoisyKernels
from .train import EVALUATION_S, Script, main
from .unsaved import UnsavedHabits

LONG_EVALUATION_S = 2.0  # at each step while a replica is away, so that it returns during one
HASTY = {"chunk": 2.0, "round": 8.0, "seal": 3.0, "close": 16.0, "lease": 12.0, "poll": 2.0}


class DrawnScript(Script):
    def __init__(self, recipe, submission):
        self._one_is_away = False
        self._unsaved = UnsavedHabits() if recipe.has("unsaved") else None
        if recipe.sums == "ftar_in_python":
            os.environ["FTHSDP_FTAR_LOOP"] = "python"
        super().__init__(recipe, submission)
        self.arguments["may_reset"] += ["self._unsaved"] * recipe.has("unsaved")
        if recipe.hasty:
            self.arguments["config"]["timeouts"] = HASTY | self.arguments["config"]["timeouts"]

    def _rate(self, submission):
        has_restarted = os.environ.get("FTHSDP_LIFE", "0") != "0" and os.environ["FTHSDP_REPLICA"] == "1"
        return super()._rate(submission) * (2 if self._recipe.has("edited_rate") and has_restarted else 1)

    def _after_update(self, update):
        super()._after_update(update)
        if self._recipe.has("swap"):
            self._one_is_away = update.replicas < self._recipe.replicas

    def _compute(self, step):
        if self._recipe.has("swap") and step.number:
            due = step.due(every=self._recipe.save_every)
            # A pause gives the round up, so one in every attempt could keep a step from ever ending.
            if due or (self._one_is_away and step.first_attempt):
                self._evaluate_with_average(LONG_EVALUATION_S if self._one_is_away else EVALUATION_S)
        super()._compute(step)

    @contextmanager
    def _numerics(self):
        with NoisyKernels() if self._recipe.has("noise") else nullcontext(), super()._numerics():
            yield

    def _logits(self, step, inputs):
        logits = super()._logits(step, inputs)
        return logits if self._unsaved is None else self._unsaved(logits, step.number)


if __name__ == "__main__":
    main(DrawnScript)
