"""Makes release 9daca2d0 write all that ``store_744ab23c.py`` describes, and three more jobs.

``stored-9daca2d0.tar.xz`` and ``stored-9daca2d0.json`` were made once, with that release first on the path,
and are never made again. NEWEST is a Python with torch 2.16::

    export FTHSDP_HOST=login PYTHONPATH=CHECKOUT
    python tests/stored/store_9daca2d0.py CHECKOUT tests/stored NEWEST

The three run ``training_9daca2d0.py``, and are preempted in the middle of their second epoch:

    defaults   launched without ``--replicas``, which gave it two
    grouped    two replicas
    newest     one replica, under torch 2.16
"""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

if __package__:
    from . import store_4c5e04eb, store_5e69d88e, store_744ab23c, store_843abcd9
    from . import store_4d971896 as added
    from . import store_e153df53 as earlier
else:
    import store_4c5e04eb
    import store_4d971896 as added
    import store_5e69d88e
    import store_744ab23c
    import store_843abcd9
    import store_e153df53 as earlier

SCRIPT = Path(__file__).resolve().with_name("training_9daca2d0.py")
STORED_ROOT = Path("/tmp/stored-9daca2d0")
OPTIONS = {"defaults": [], "grouped": ["--replicas", 2], "newest": ["--replicas", 1]}
PREEMPTED_IN = {"defaults": 6, "grouped": 6, "newest": 10}


def started(folder, python=sys.executable):
    folder.mkdir(exist_ok=True)
    shutil.copy(SCRIPT, folder / "plain.py")
    options = [*OPTIONS[folder.name], "--checkpoints", "saved"]
    return earlier.running(folder, [python, *earlier.LAUNCH[1:], *options, "--", "plain.py", folder.name])


def finish(folder):
    with started(folder) as process:
        assert process.wait(earlier.TIMEOUT_S) == 0
    return earlier.final_weights(folder)


def job(folder, python):
    """Store a job. Return its last step, and the weights of a run without an interruption."""
    weights = finish(folder)
    shutil.rmtree(folder)
    with started(folder, python) as process:
        earlier.terminate_in(folder, PREEMPTED_IN[folder.name], [process])
    (folder / "plain.py").unlink()
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    return {"weights": weights, "step": earlier.updates(folder)[-1]}


def main(sources, here, newest):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        reported = {kind: job(out / kind, newest if kind == "newest" else sys.executable) for kind in OPTIONS}
        reported |= {kind: store_744ab23c.job(out / kind) for kind in store_744ab23c.PREEMPTED_IN}
        reported |= {kind: store_4c5e04eb.job(out / kind) for kind in store_4c5e04eb.ARGUMENTS}
        reported |= {kind: store_843abcd9.job(out / kind) for kind in store_843abcd9.COMMANDS}
        reported |= added.store(out, sources)
        reported["relaunched"] = store_5e69d88e.relaunched(out / "relaunched")
        reported["weighted"] = store_5e69d88e.weighted(out / "weighted")
        earlier.histories(out / "histories", store_843abcd9.NEW_HISTORIES)
        earlier.pack(out, reported, here / "stored-9daca2d0")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve(), sys.argv[3])
