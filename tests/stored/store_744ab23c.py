"""Makes release 744ab23c write all that ``store_4c5e04eb.py`` describes, and five more jobs.

``stored-744ab23c.tar.xz`` and ``stored-744ab23c.json`` were made once, with that release first on the path,
and are never made again::

    FTHSDP_HOST=login PYTHONPATH=CHECKOUT python tests/stored/store_744ab23c.py CHECKOUT tests/stored

Three run ``training_744ab23c.py``, and are preempted in the middle of an epoch:

    padded        two replicas of two ranks, in the second epoch
    batched       one replica of two ranks, in the second epoch
    carried       one rank, in the fourth epoch

Two run ``unchanged_744ab23c.py`` with ``--resume``. They are preempted, resumed, and preempted again:

    overwritten   one rank
    numbered      two ranks
"""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

if __package__:
    from . import store_4c5e04eb, store_5e69d88e, store_843abcd9
    from . import store_4d971896 as added
    from . import store_e153df53 as earlier
else:
    import store_4c5e04eb
    import store_4d971896 as added
    import store_5e69d88e
    import store_843abcd9
    import store_e153df53 as earlier

HERE = Path(__file__).resolve().parent
SCRIPTS = {"sampled.py": HERE / "training_744ab23c.py", "unchanged.py": HERE / "unchanged_744ab23c.py"}
STORED_ROOT = Path("/tmp/stored-744ab23c")
SHAPES = {"padded": (2, 2), "batched": (1, 2), "carried": (1, 1)}  # replicas and ranks
PREEMPTED_IN = {"padded": [4], "batched": [6], "carried": [6], "overwritten": [6, 11], "numbered": [6, 11]}
RESUMED = {
    "overwritten": ["--nproc-per-node", 1, "--resume=--file {file}"],
    "numbered": ["--nproc-per-node", 2, "--resume=--folder {folder} --step {step}"],
}


def started(folder):
    kind = folder.name
    folder.mkdir(exist_ok=True)
    for name, source in SCRIPTS.items():
        shutil.copy(source, folder / name)
    if kind in RESUMED:
        return earlier.running(folder, [*earlier.LAUNCH, *RESUMED[kind], "unchanged.py", kind])
    options = ["--replicas", SHAPES[kind][0], "--ranks", SHAPES[kind][1], "--checkpoints", "saved"]
    return earlier.running(folder, [*earlier.LAUNCH, *options, "--", "sampled.py", kind])


def finish(folder):
    with started(folder) as process:
        assert process.wait(earlier.TIMEOUT_S) == 0
    return earlier.final_weights(folder)


def job(folder):
    """Store a job. Return its last step, and the weights of a run without an interruption."""
    weights = finish(folder)
    shutil.rmtree(folder)
    for step in PREEMPTED_IN[folder.name]:
        with started(folder) as process:
            earlier.terminate_in(folder, step, [process])
    for name in SCRIPTS:
        (folder / name).unlink()
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    last = earlier.updates(folder)[-1]
    return {"weights": weights, "step": last - last % 4 if folder.name in RESUMED else last}


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        reported = {kind: job(out / kind) for kind in PREEMPTED_IN}
        reported |= {kind: store_4c5e04eb.job(out / kind) for kind in store_4c5e04eb.ARGUMENTS}
        reported |= {kind: store_843abcd9.job(out / kind) for kind in store_843abcd9.COMMANDS}
        reported |= added.store(out, sources)
        reported["relaunched"] = store_5e69d88e.relaunched(out / "relaunched")
        reported["weighted"] = store_5e69d88e.weighted(out / "weighted")
        earlier.histories(out / "histories", store_843abcd9.NEW_HISTORIES)
        earlier.pack(out, reported, here / "stored-744ab23c")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
