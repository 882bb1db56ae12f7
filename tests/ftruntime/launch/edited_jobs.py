"""Plays random edits of a script between the launches of its job, with the real launcher and Trainer.

It uses only what release 0.9 has too, and judges only by exit statuses, exported state and warnings.
"""

import atexit
import os
import signal
import sys
import time
from functools import partial
from random import Random

import torch

from fthsdp import ConfigError
from ftruntime.checkpoints.catalogue import recorded, step_in
from ftruntime.launch.job import LaunchedJob, Options
from tests.ftruntime.forked_jobs import Forked
from tests.ftruntime.train.edited import KINDS, PlainLoop, Script, assert_same, train

FAR = 90  # the end of a job that is stopped first


def launch(folder, script, until, stop_at=0, replicas=1, ranks=1, in_step=None, trainer=(), **options):
    """Return what the job exports, or None. It gets SIGTERM in step ``stop_at``."""
    export = folder.parent / "export"

    def stop(step, made):
        if stop_at and step.number >= stop_at and not step.warm_up:
            if not (told := folder.parent / f"told-{folder.name}-{stop_at}").exists():
                told.touch()
                os.kill(os.getppid(), signal.SIGTERM)
            time.sleep(0.2)

    def main():
        atexit._clear()
        try:
            result, job = train(script, until, in_step or stop, **dict(trainer))
        except ConfigError:
            sys.excepthook(*sys.exc_info())
        if job.is_main:
            torch.save(result, export)

    export.unlink(missing_ok=True)
    given = Options((__file__,), replicas, ranks, folder, rest=0.0, **{"tries": 1} | options)
    succeeded = LaunchedJob(given, partial(Forked, main)).run()
    return torch.load(export) if succeeded else None


def edited(script, random):
    """Return the script after one edit, what that was, and the names that one warning each must have."""
    kinds = {KINDS[name]: name for name in script.objects}
    name = random.choice(list(KINDS))
    if random.random() < 0.4:
        edit = script._replace(is_thawed=not script.is_thawed)
        return edit, "thaw" if edit.is_thawed else "freeze", ["backbone.bias"] * edit.is_thawed
    if name in script.objects:
        return script._replace(objects=tuple(set(script.objects) - {name})), f"lose {name}", [name]
    old = kinds.get(KINDS[name])
    edit = script._replace(objects=(*(set(script.objects) - {old}), name))
    return edit, f"rename {old} to {name}" if old else f"gain {name}", [name]


def play_edits(seed, launches, root, capfd):
    random, plain, story = Random(seed), PlainLoop(), []
    script = Script(
        objects=random.choice([(), ("counts",), ("best", "ema")]),
        groups=random.choice(["all", "trained", "each"]),
    )
    folder, base, is_stopped = root / "run", None, False
    for turn in range(launches):
        edit, names, until, stop_at = "no edit", [], plain.step + 2, 0
        if is_stopped and random.random() < 0.7:
            edit, until = "lower until to the saved step", plain.step
        elif turn:
            script, edit, names = edited(script, random)
            if random.random() < 0.25:
                folder, base = root / f"branch-{turn}", folder / "checkpoints"
        if is_stopped := until > plain.step and random.random() < 0.35:
            until, stop_at = FAR, until
        replicas = random.choice([1, 1, 1, 3])
        story.append(f"{edit}; launch {replicas} in {folder.name} until {until}{', SIGTERM' * is_stopped}")
        found = launch(folder, script, until, stop_at, replicas, begin_with=base)
        said, base = capfd.readouterr().err, None
        told = "\n".join([*story, said])
        assert "damaged" not in said and "forget" not in said, f"an intact checkpoint is blamed\n{told}"
        saved = max(map(step_in, recorded(folder / "checkpoints")), default=0)
        assert saved >= stop_at if is_stopped else found is not None, f"an edit locks the job out\n{told}"
        warnings = [line for line in said.splitlines() if "WARNING" in line and "checkpoint" in line]
        for name in names:
            assert sum(f" {name}" in line for line in warnings) == 1, f"{name} lacks its one warning\n{told}"
        expected = plain.train(script, saved if is_stopped else until)
        if not is_stopped:
            assert_same(found, expected, f"the export is not the plain loop's\n{told}")
