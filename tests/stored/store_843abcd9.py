"""Makes release 843abcd9 write all that ``store_5e69d88e.py`` describes, and five more jobs.

``stored-843abcd9.tar.xz`` and ``stored-843abcd9.json`` were made once, with that release first on the path,
and are never made again::

    FTHSDP_HOST=login PYTHONPATH=CHECKOUT python tests/stored/store_843abcd9.py CHECKOUT tests/stored

Each has one replica, runs ``training_843abcd9.py``, and has its checkpoints outside the launcher's folder.

    scaled, counted, seeded   preempted
    chained                   ended by ``job.stop()`` in five starts
    rewound                   finished, given a new folder and ``--begin-with`` its step 4, and preempted
"""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

if __package__:
    from . import store_4d971896 as added
    from . import store_5e69d88e as last
    from . import store_e153df53 as earlier
else:
    import store_4d971896 as added
    import store_5e69d88e as last
    import store_e153df53 as earlier

TRAINING = Path(__file__).resolve().with_name("training_843abcd9.py")
STORED_ROOT = Path("/tmp/stored-843abcd9")
LAUNCH = [*added.ONE_REPLICA, "--checkpoints", "saved"]
COMMANDS = {kind: ["--", "added.py", kind] for kind in ("scaled", "counted", "seeded", "chained", "rewound")}
STOPS = (1, 2, 3, 5, 6)
NEW_HISTORIES = (15, 23)  # with the habits of format 4


def started(folder):
    folder.mkdir(exist_ok=True)
    shutil.copy(TRAINING, folder / "added.py")
    flags = (folder / "flags").read_text().split() if (folder / "flags").exists() else []
    return earlier.running(folder, [*LAUNCH, *flags, *COMMANDS[folder.name]])


def finish(folder):
    with started(folder) as process:
        assert process.wait(earlier.TIMEOUT_S) == 0
    return earlier.final_weights(folder)


def stop_in(folder, step):
    folder.mkdir(exist_ok=True)
    (folder / f"stop-{step}").touch()
    finish(folder)
    (folder / f"stop-{step}").unlink()


def job(folder):
    """Store a job. Return its last step, and its final weights if no plain loop gives them."""
    reported = {}
    if folder.name == "seeded":
        reported["weights"] = finish(folder)
        shutil.rmtree(folder)
    if folder.name == "rewound":
        finish(folder)
        shutil.rmtree(folder / "run")
        (checkpoint,) = (one for one in folder.glob("saved/*/step-*") if int(one.name.split("-")[1]) == 4)
        (folder / "flags").write_text(f"--begin-with {checkpoint.relative_to(folder)}")
    if folder.name == "chained":
        for step in STOPS:
            stop_in(folder, step)
    else:
        with started(folder) as process:
            earlier.terminate_in(folder, 6, [process])
    (folder / "added.py").unlink()
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    return reported | {"step": earlier.updates(folder)[-1]}


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        reported = {kind: job(out / kind) for kind in COMMANDS} | added.store(out, sources)
        reported["relaunched"] = last.relaunched(out / "relaunched")
        reported["weighted"] = last.weighted(out / "weighted")
        earlier.histories(out / "histories", NEW_HISTORIES)
        earlier.pack(out, reported, here / "stored-843abcd9")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
