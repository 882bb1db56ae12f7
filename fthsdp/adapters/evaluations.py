"""Shares a transformers Trainer's best metric and callback state with the replica that evaluates next.

Only one replica evaluates a step, so the best metric and the counters of early stopping cannot be in the
job's state. They are in one small file for each evaluation, ``evaluations/JOB/STEP.json`` under the output.
"""

import contextlib
import fcntl
import json
import logging
import os
import secrets
import time
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from typing import IO, Any, Final
from unittest.mock import patch

from ftruntime.train import ConfigError

FORMAT: Final = 1
POLL_S: Final = 0.1
TURN_S: Final = 600.0  # for another replica's save; by default, it then counts as hung
BEST: Final = ("best_metric", "best_global_step", "best_model_checkpoint")


def write_evaluation(trainer: Any, earlier: int) -> None:
    """Save the best evaluation metric so far and the callbacks' state in a file for the current step.

    ``earlier`` is the number of earlier evaluations that these values take into account.
    """
    content = {
        "format": FORMAT,
        "earlier": earlier,
        "best": {name: getattr(trainer.state, name) for name in BEST},
        "callbacks": {name: one.state().get("attributes", {}) for name, one in _stateful(trainer).items()},
    }
    partial = folder_of(trainer) / f"{secrets.token_hex(8)}.new"
    with partial.open("w") as file:
        json.dump(content, file, default=float)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(partial.with_name(f"{trainer.state.global_step}.json"))


def read_evaluations(trainer: Any) -> int:
    """Load the best result and the callbacks' state from the evaluations before the trainer's step, and
    return how many there are. Later evaluations are ignored: a rollback has discarded their steps.

    Two replicas can evaluate at once, so the newest file may lack some results. Files are therefore read
    from newest to oldest, until one includes all earlier results.
    """
    folder = folder_of(trainer)
    steps = sorted(int(file.stem) for file in folder.glob("*.json") if file.stem.isdigit())
    steps = [step for step in steps if step < trainer.state.global_step]
    files: list[Any] = []  # the oldest first
    for index in reversed(range(len(steps))):
        files.insert(0, _read(folder / f"{steps[index]}.json"))
        if files[0].get("earlier") == index:  # its writer had read all files before it
            break
    vars(trainer.state).update(_best_of(trainer, [content["best"] for content in files]))
    if files:
        for name, callback in _stateful(trainer).items():
            vars(callback).update(files[-1]["callbacks"].get(name, {}))
    return len(steps)


def evaluation_files(trainer: Any) -> set[tuple[Path, int]]:
    """Return the files of all evaluations, each with the time at which it was written."""
    return {(file, file.stat().st_mtime_ns) for file in folder_of(trainer).glob("*.json")}


def best_since(trainer: Any, known: set[tuple[Path, int]]) -> dict[str, Any]:
    """Return the best result of the trainer and of the evaluations whose files are not among ``known``.
    Other replicas have ended these meanwhile, so even a later step is not from before a rollback."""
    new = [_read(file)["best"] for file, _ in sorted(evaluation_files(trainer) - known)]
    return _best_of(trainer, [{name: getattr(trainer.state, name) for name in BEST}, *new])


def _best_of(trainer: Any, results: list[dict[str, Any]]) -> dict[str, Any]:
    choose = max if trainer.args.greater_is_better else min
    scored = [one for one in results if one["best_metric"] is not None]
    return choose(scored, key=itemgetter("best_metric"), default={})


@contextlib.contextmanager
def turn_to_save(trainer: Any) -> Iterator[None]:
    """Wait until no other replica saves, since ``save_total_limit`` spares only the best checkpoint of which
    a replica knows. On a file system without locks, or if that replica hangs, the block runs anyway, and
    then deletes no checkpoint of a job that has a best one."""
    args = trainer.args
    with (folder_of(trainer) / "lock").open("a") as file, contextlib.ExitStack() as stack:
        if (problem := _lock(file)) and args.metric_for_best_model and args.save_total_limit:
            logging.getLogger("fthsdp").warning(
                "save_total_limit is ignored, or the best checkpoint could be deleted: %s", problem
            )
            stack.enter_context(patch.object(args, "save_total_limit", None))
        yield


def _lock(file: IO[str]) -> str:
    """Lock ``file`` until it is closed, and return "", or else why that has failed."""
    deadline_s = time.monotonic() + TURN_S
    while time.monotonic() < deadline_s:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # unlike flock, no forked worker inherits it
        except BlockingIOError, PermissionError:
            time.sleep(POLL_S)
        except OSError as error:
            return f"{file.name} cannot be locked ({error.strerror}); put output_dir on storage with locks"
        else:
            return ""
    return f"another replica has been saving for {TURN_S:g} s"


def has_evaluated(trainer: Any, step: int) -> bool:
    return (folder_of(trainer) / f"{step}.json").exists()


def forget_later_evaluations(trainer: Any, step: int) -> None:
    """Delete the evaluations after ``step``, to which the job has gone back. It may not repeat them all."""
    for file in folder_of(trainer).glob("*.json"):
        if file.stem.isdigit() and int(file.stem) > step:
            file.unlink()


def _read(file: Path) -> Any:
    content = json.loads(file.read_bytes())
    if (number := content.get("format", FORMAT)) != FORMAT:
        raise ConfigError(f"{file}: format {number} is newer than {FORMAT}; install a newer fthsdp")
    return content


def folder_of(trainer: Any) -> Path:
    """Return this job's own folder of evaluation files. Another job may have had the same output folder."""
    return Path(trainer.args.output_dir, "evaluations", trainer.job.key)


def _stateful(trainer: Any) -> dict[str, Any]:
    callbacks = enumerate(one for one in trainer.callback_handler.callbacks if hasattr(one, "from_state"))
    return {f"{type(one).__name__} {index}": one for index, one in callbacks}
