"""Makes release e153df53 write interrupted jobs, a dry run, emulations, a validation and simulated histories,
and records what it reports about them.

``stored-e153df53.tar.xz`` and ``stored-e153df53.json`` were made once, with that release first on the path,
and are never made again::

    PYTHONPATH=CHECKOUT python tests/stored/store_e153df53.py CHECKOUT tests/stored

Each job has a working directory of its own in the archive:

    unlisted      two replicas on nodes, which lost their launcher and then saved at SIGTERM without the store
    rollback      trained to step 12, rolled back to step 4, told to skip steps 9 and 10, and preempted
    mixture       the same, but resumed with another mixture after the skip
    candidate     saved after an exception
    stream        without the launcher: preempted in mid-epoch, requeued by Slurm, and preempted again
    frozen        without the launcher: preempted under Slurm, with checkpoints that share a file
    branch        launched with a checkpoint of that job, and preempted
    sweep         without the launcher: preempted under Slurm in the second of three trials
    huggingface   without the launcher: preempted after ``checkpoint-4``
    unchanged     a launched script without a Trainer, which has ended
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from emulator.virtual.workers.ports import free_port

if __package__:
    from . import store_4eab3f2 as earlier
    from .store_2782de28 import FAULTS, LAUNCH, TIMEOUT_S, status, terminate_in, unchanged, updates
else:
    import store_4eab3f2 as earlier
    from store_2782de28 import FAULTS, LAUNCH, TIMEOUT_S, status, terminate_in, unchanged, updates

fthsdp = earlier.fthsdp
TRAINING = Path(__file__).resolve().with_name("training_e153df53.py")
# Notes hold their absolute path under a checksum, so they are written where it says nothing of a user.
STORED_ROOT = Path("/stored-e153df53")
ALONE = {kind: [sys.executable, "train.py", kind] for kind in ("stream", "frozen", "sweep", "huggingface")}
LAUNCHED = {
    "unlisted": [*LAUNCH, "--replicas", 2, "--", "train.py", "indexed"],
    "rollback": [*LAUNCH, "--replicas", 1, "--", "train.py", "indexed"],
    "mixture": [*LAUNCH, "--replicas", 1, "--", "train.py", "mixture"],
    "candidate": [*LAUNCH, "--replicas", 1, "--max-restarts", 0, "--", "train.py", "indexed"],
    "branch": [*LAUNCH, "--replicas", 1, "--", "train.py", "frozen"],
}
COMMANDS = ALONE | LAUNCHED
SKIPPED_STEPS = (9, 10)
HISTORIES = 8
# No plain loop has the order of their data, so the weights to which the release continues them are recorded.
WITHOUT_PLAIN_LOOP = ("mixture", "huggingface")
EMULATIONS = {
    "ring": {"buildings": 2, "uplink_gbps": 100, "agreed_end": True},
    "ftar": {"ftar": {"sums": "ftar"}},
    "revision-3": {"revision": 3},
}


@contextmanager
def running(folder, command, **variables):
    folder.mkdir(exist_ok=True)
    shutil.copy(TRAINING, folder / "train.py")
    with subprocess.Popen(list(map(str, command)), cwd=folder, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.kill()


def slurm(requeues):
    return {"SLURM_CLUSTER_NAME": "cluster", "SLURM_JOB_ID": "17", "SLURM_RESTART_COUNT": str(requeues)}


def started(folder, requeues):
    """Start the job in ``folder``. One that only a requeue resumes runs as a batch job of Slurm."""
    variables = slurm(requeues) if folder.name in ("stream", "frozen", "sweep") else {}
    return running(folder, COMMANDS[folder.name], **variables)


def finish(folder):
    """Train to the end, and return the weights of each trial."""
    with started(folder, requeues=2) as process:
        assert process.wait(TIMEOUT_S) == 0
    return final_weights(folder)


def final_weights(folder):
    return [json.loads(file.read_text()) for file in sorted(folder.glob("end-*.txt"))]


def preempt(folder, step, requeues=0):
    with started(folder, requeues) as process:
        terminate_in(folder, step, [process])


def fail(folder, step):
    with started(folder, requeues=0) as process:
        (folder / f"fail-{step}").touch()
        assert process.wait(TIMEOUT_S) != 0
    (folder / f"fail-{step}").unlink()


def lose_launcher(folder, step):
    port, token = free_port(), {"FTHSDP_TOKEN": "0" * 32}
    options = ["--replicas", 2, "--ranks-per-node", 1, "--interface", "lo", "--store-port", free_port()]
    node = [*earlier.FTHSDP, "node", f"127.0.0.1:{port}", "--host"]
    with (
        running(folder, [*LAUNCH, *options, "--port", port], **token) as launcher,
        running(folder, [*node, "gpu-1", "--", "train.py", "indexed"], **token) as one,
        running(folder, [*node, "gpu-2", "--", "train.py", "indexed"], **token) as other,
    ):
        terminate_in(folder, step, [one, other], killed=launcher)


def branch(folder, step):
    parent = os.path.relpath(places_in(folder.with_name("frozen"))[0], folder)
    command = [*LAUNCH, "--replicas", 1, "--begin-with", parent, "--", "train.py", "frozen"]
    with running(folder, command) as process:
        terminate_in(folder, step, [process])


def roll_back_and_skip(folder):
    finish(folder)
    fthsdp(folder, "tell", "run", "go-back", 4)
    fthsdp(folder, "tell", "run", "skip", *SKIPPED_STEPS)


def job(folder):
    """Store a job. Return its last step, and its final weights if no plain loop gives them."""
    match folder.name:
        case "unlisted":
            lose_launcher(folder, 7)
        case "rollback":
            roll_back_and_skip(folder)
            preempt(folder, 6)
        case "mixture":
            roll_back_and_skip(folder)
            (folder / "remixed").touch()
            preempt(folder, 6)
        case "candidate":
            fail(folder, 7)
        case "stream":
            preempt(folder, 2)
            preempt(folder, 6, requeues=1)
        case "branch":
            branch(folder, 9)
        case "sweep":
            preempt(folder, 18)
        case _:
            preempt(folder, 6)
    reported = {"step": updates(folder)[-1]}
    if folder.name in WITHOUT_PLAIN_LOOP:
        with tempfile.TemporaryDirectory() as other:
            kept = shutil.copytree(folder, Path(other, folder.name))
            reported["weights"] = finish(folder)
            shutil.rmtree(folder)
            shutil.copytree(kept, folder)
    return reported


def places_in(folder):
    """Return the folders that hold a job's checkpoints. A sweep has one for each trial."""
    return sorted([*folder.glob("run"), *folder.glob("checkpoints-*"), *folder.glob("output/_fthsdp")])


def histories(folder, numbers=range(HISTORIES)):
    """Store drawn histories as a search stores a failure. The release passes them, so no command would."""
    from emulator.simulator.client import Simulator
    from emulator.simulator.draw import numbered
    from emulator.simulator.reduce import write_failure

    with closing(Simulator()) as simulator:
        for number in numbers:
            history = numbered(0, number)
            outcome = simulator.run(history)
            assert not outcome.findings
            write_failure(folder / str(number), history, history, outcome)


def emulation(out, name):
    (out / "faults.json").write_text(json.dumps({"schema": 1, "faults": FAULTS}))
    (out / f"{name}.json").write_text(json.dumps(EMULATIONS[name]))
    shape = ["--replicas", 4, "--ranks-per-replica", 2, "--steps", 72, "--checkpoint-every", 5]
    options = ["--config", f"{name}.json", "--faults", "faults.json", "--run-dir", name]
    return json.loads(fthsdp(out, "emulate", *shape, *options, "-q", "--json"))


def report(out, reported):
    for kind in COMMANDS:
        text = "".join(fthsdp(out, "checkpoints", "--json", place) for place in places_in(out / kind))
        reported[kind]["checkpoints"] = list(map(json.loads, text.splitlines()))
    for kind in LAUNCHED:
        reported[kind] |= earlier.checked(out / kind / "run") | {"status": status(out / kind)}
    reported["unchanged"] = {"status": status(out / "unchanged")}


def pack(out, reported, stem):
    earlier.anonymize(out)
    unwanted = ("lock", "trace.perfetto.json", "errors/*.txt", "story.txt", "train.py")
    for pattern in (*unwanted, "updates.txt", "end-*.txt", "bookmark-loaded"):
        for file in list(out.rglob(pattern)):
            file.unlink()
    with tarfile.open(stem.with_suffix(".tar.xz"), "w:xz", preset=9) as archive:
        archive.add(out, ".", filter=earlier.without_owner)
    text = json.dumps(reported, indent=1).replace(f"{out}/", "")
    stem.with_suffix(".json").write_text(text + "\n")


def store(out, sources):
    """Let the release in ``sources`` write into ``out``, and return what it reports."""
    imported = [sys.executable, "-c", "import ftruntime; print(ftruntime.__path__[0])"]
    assert subprocess.check_output(imported, cwd=out, text=True).strip() == str(sources / "ftruntime")
    reported = {kind: job(out / kind) for kind in COMMANDS}
    unchanged(out / "unchanged")
    reported |= {name: emulation(out, name) for name in EMULATIONS}
    reported["rehearsal"] = earlier.rehearsal(out, sources)
    earlier.validation(out)
    histories(out / "histories")
    report(out, reported)
    return reported


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        pack(out, store(out, sources), here / "stored-e153df53")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
