"""Makes release 5e69d88e write all that ``store_4d971896.py`` describes, and two more jobs.

``stored-5e69d88e.tar.xz`` and ``stored-5e69d88e.json`` were made once, with that release first on the path,
and are never made again::

    FTHSDP_HOST=login PYTHONPATH=CHECKOUT python tests/stored/store_5e69d88e.py CHECKOUT tests/stored

    relaunched  preempted, and launched with a new folder. Then ``go-back`` named a checkpoint of the first
                launch, the job hung once, and it was preempted again
    weighted    two replicas of two ranks that run ``training_5e69d88e.py``, preempted
"""

import shutil
import sys
import time
from contextlib import ExitStack
from pathlib import Path

if __package__:
    from . import store_4d971896 as added
    from . import store_e153df53 as earlier
else:
    import store_4d971896 as added
    import store_e153df53 as earlier

TRAINING = Path(__file__).resolve().with_name("training_5e69d88e.py")
STORED_ROOT = Path("/tmp/stored-5e69d88e")
COMMANDS = {
    "relaunched": [*added.ONE_REPLICA, "--checkpoints", "saved", "--", "train.py", "indexed"],
    "weighted": [*earlier.LAUNCH, "--replicas", 2, "--ranks", 2, "--", "weighted.py"],
}
KEPT_STEP = 4
NEW_HISTORIES = (9, 11)  # with the waits and habits of format 3


def started(folder):
    return earlier.running(folder, COMMANDS[folder.name])


def finish(folder):
    with started(folder) as process:
        assert process.wait(earlier.TIMEOUT_S) == 0
    return earlier.final_weights(folder)


def wait_until(is_done, process):
    while not is_done():
        assert process.poll() is None
        time.sleep(0.05)


def relaunched(folder):
    with started(folder) as process:
        earlier.terminate_in(folder, 6, [process])
    shutil.rmtree(folder / "run")

    (folder / "hold-7").touch()
    with started(folder) as process:
        wait_until((folder / "held").exists, process)
        earlier.fthsdp(folder, "tell", "run", "go-back", KEPT_STEP, status=2)  # it only says how to get there
        wait_until(lambda: "train.py:" in (folder / "run/lives/history.json").read_text(), process)
        (folder / "hold-7").rename(folder / "hold-9")
        wait_until(lambda: 8 in earlier.updates(folder), process)
        process.terminate()
        assert process.wait(earlier.TIMEOUT_S) != 0
    for name in ("hold-9", "held"):
        (folder / name).unlink()
    return {"step": earlier.updates(folder)[-1], "status": earlier.status(folder)}


def weighted(folder):
    folder.mkdir()
    shutil.copy(TRAINING, folder / "weighted.py")
    with started(folder) as process:
        earlier.terminate_in(folder, 6, [process])
    for name in ("weighted.py", "computed-0.txt", "computed-1.txt"):
        (folder / name).unlink()
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    return {"step": earlier.updates(folder)[-1]}


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        reported = added.store(out, sources)
        reported |= {"relaunched": relaunched(out / "relaunched"), "weighted": weighted(out / "weighted")}
        earlier.histories(out / "histories", NEW_HISTORIES)
        earlier.pack(out, reported, here / "stored-5e69d88e")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
