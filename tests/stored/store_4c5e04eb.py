"""Makes release 4c5e04eb write all that ``store_843abcd9.py`` describes, and three more jobs.

``stored-4c5e04eb.tar.xz`` and ``stored-4c5e04eb.json`` were made once, with that release first on the path,
and are never made again::

    FTHSDP_HOST=login PYTHONPATH=CHECKOUT python tests/stored/store_4c5e04eb.py CHECKOUT tests/stored

In this release, ``seeded`` has its seeds in its settings, and ``chained`` has the notes of early ends.
The further jobs run ``training_4c5e04eb.py``, and are preempted.

    agreed     two replicas with the seeds 7 and 8, which have agreed on the first
    reseeded   a branch with the seed 11, from step 4 of a finished job with the seed 7
    renamed    launched again with another argument, so its folder has the job's former note
"""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

if __package__:
    from . import store_4d971896 as added
    from . import store_5e69d88e, store_843abcd9
    from . import store_e153df53 as earlier
else:
    import store_4d971896 as added
    import store_5e69d88e
    import store_843abcd9
    import store_e153df53 as earlier

TRAINING = Path(__file__).resolve().with_name("training_4c5e04eb.py")
STORED_ROOT = Path("/tmp/stored-4c5e04eb")
REPLICAS = {"agreed": 2, "reseeded": 1, "renamed": 1}
ARGUMENTS = {"agreed": [7], "reseeded": [11], "renamed": [7, "second"]}


def started(folder, *arguments):
    folder.mkdir(exist_ok=True)
    shutil.copy(store_843abcd9.TRAINING, folder / "added.py")
    shutil.copy(TRAINING, folder / "seeds.py")
    flags = (folder / "flags").read_text().split() if (folder / "flags").exists() else []
    launch = [*earlier.LAUNCH, "--replicas", REPLICAS[folder.name], "--checkpoints", "saved", *flags]
    return earlier.running(folder, [*launch, "--", "seeds.py", *(arguments or ARGUMENTS[folder.name])])


def finish(folder, *arguments):
    with started(folder, *arguments) as process:
        assert process.wait(earlier.TIMEOUT_S) == 0
    return earlier.final_weights(folder)


def preempt(folder, step, *arguments):
    with started(folder, *arguments) as process:
        earlier.terminate_in(folder, step, [process])


def make_parent(folder):
    finish(folder, 7)
    shutil.rmtree(folder / "run")
    (checkpoint,) = folder.glob("saved/*/step-4-*")
    (folder / "flags").write_text(f"--begin-with {checkpoint.relative_to(folder)}")


def job(folder):
    """Store a job. Return its last step, and the weights of a run without an interruption."""
    if folder.name == "reseeded":
        make_parent(folder)
    weights = finish(folder)
    shutil.rmtree(folder)
    if folder.name == "reseeded":
        make_parent(folder)
    if folder.name == "renamed":
        preempt(folder, 2, 7, "first")
    preempt(folder, 6)
    for name in ("added.py", "seeds.py"):
        (folder / name).unlink()
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    return {"weights": weights, "step": earlier.updates(folder)[-1]}


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        reported = {kind: job(out / kind) for kind in ARGUMENTS}
        reported |= {kind: store_843abcd9.job(out / kind) for kind in store_843abcd9.COMMANDS}
        reported |= added.store(out, sources)
        reported["relaunched"] = store_5e69d88e.relaunched(out / "relaunched")
        reported["weighted"] = store_5e69d88e.weighted(out / "weighted")
        earlier.histories(out / "histories", store_843abcd9.NEW_HISTORIES)
        earlier.pack(out, reported, here / "stored-4c5e04eb")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
