"""Passes what a transformers Trainer has learnt from evaluations on to the replica that evaluates next.

Only one replica evaluates a step, so the best metric and the counters of early stopping cannot be in the
job's state. They are in one small file for each evaluation, ``evaluations/JOB/STEP.json`` under the output.
"""

from __future__ import annotations

import json
import zlib
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

from ftruntime.checkpoints.catalogue import durable
from ftruntime.formats import refusal_of_json
from ftruntime.protocol.errors import ConfigError

FORMAT: Final = 1
BEST: Final = ("best_metric", "best_global_step", "best_model_checkpoint")


def write_evaluation(trainer: Any) -> None:
    """Store the best result so far and the state of the callbacks, as of the trainer's step."""
    content = {
        "format": FORMAT,
        "best": {name: getattr(trainer.state, name) for name in BEST},
        "callbacks": {name: one.state().get("attributes", {}) for name, one in _stateful(trainer).items()},
    }
    file = _folder(trainer) / f"{trainer.state.global_step}.json"
    durable(file, json.dumps(content, default=float).encode())


def read_evaluations(trainer: Any) -> None:
    """Load the files from before the trainer's step. Later ones were cut off by a rollback.

    The best result may be in any of them, because two replicas can evaluate at the same time.
    """
    files = {int(file.stem): file for file in _folder(trainer).glob("*.json") if file.stem.isdigit()}
    earlier = [_read(files[step]) for step in sorted(files) if step < trainer.state.global_step]
    results = [content["best"] for content in earlier if content["best"]["best_metric"] is not None]
    choose = max if trainer.args.greater_is_better else min
    vars(trainer.state).update(choose(results, key=itemgetter("best_metric"), default={}))
    for name, callback in _stateful(trainer).items() if earlier else ():
        vars(callback).update(earlier[-1]["callbacks"].get(name, {}))


def _read(file: Path) -> Any:
    text = file.read_bytes()
    if why := refusal_of_json(text, FORMAT):
        raise ConfigError(f"{file}: {why}")
    return json.loads(text)


def _folder(trainer: Any) -> Path:
    """Return a folder for this job alone, since another job may have had the same output folder."""
    config = trainer.job.config
    key = zlib.crc32((config.random_key or config.initial_digest).encode())
    return Path(trainer.args.output_dir, "evaluations", f"{key:08x}")


def _stateful(trainer: Any) -> dict[str, Any]:
    callbacks = enumerate(one for one in trainer.callback_handler.callbacks if hasattr(one, "from_state"))
    return {f"{type(one).__name__} {index}": one for index, one in callbacks}
