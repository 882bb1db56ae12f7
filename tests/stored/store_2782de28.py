"""Makes release 2782de28 write interrupted jobs, a dry run, emulations and a validation, and records what it
reports about them and the weights of the same jobs without an interruption.

``stored-2782de28.tar.xz`` and ``stored-2782de28.json`` were made once, with that release first on the path,
and are never made again::

    PYTHONPATH=CHECKOUT python tests/stored/store_2782de28.py CHECKOUT tests/stored

Each job has a working directory of its own in the archive:

    unlisted      two replicas on nodes, which lost their launcher and then saved at SIGTERM without the store
    undone        the same, followed by ``go-back 4`` while it was not running
    rollback      trained to step 12, rolled back to step 4, and preempted before step 8
    mixture       preempted, resumed with another mixture, and preempted again
    stream        without the launcher: preempted, requeued by Slurm, and preempted again
    shuffled      without the launcher: preempted under Slurm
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
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from emulator.virtual.workers.ports import free_port

if __package__:
    from . import store_4eab3f2 as earlier
    from .store_57def889 import FORGETFUL
else:
    import store_4eab3f2 as earlier
    from store_57def889 import FORGETFUL

fthsdp = earlier.fthsdp
TRAINING = Path(__file__).resolve().with_name("training_2782de28.py")
ALL_STEPS = 12
TIMEOUT_S = 300
# Checkpoints hold their absolute path under a checksum, so they are written where it says nothing of a user.
STORED_ROOT = Path("/stored-2782de28")
LAUNCH = [*earlier.FTHSDP, "launch", "--folder", "run"]
LAUNCHED = {
    "unlisted": [*LAUNCH, "--replicas", 2, "--", "train.py", "indexed"],
    "undone": [*LAUNCH, "--replicas", 2, "--", "train.py", "indexed"],
    "rollback": [*LAUNCH, "--replicas", 1, "--", "train.py", "indexed"],
    "mixture": [*LAUNCH, "--replicas", 1, "--ranks", 2, "--", "train.py", "mixture"],
}
ALONE = {kind: [sys.executable, "train.py", kind] for kind in ("stream", "shuffled", "huggingface")}
COMMANDS = LAUNCHED | ALONE
# One replica returns and another leaves. Then all fail, and the job restores a checkpoint.
FAULTS = [
    {"kind": "crash", "step": 3, "phase": "commit", "rank": [2, 0]},
    {"kind": "drain", "step": 12, "phase": "plan", "replica": 1, "duration": 30},
    {"kind": "store_away", "at": 150, "duration": 60},
    *({"kind": "crash", "step": 63, "phase": "forward", "rank": [replica, 1]} for replica in range(4)),
]
EMULATIONS = {
    "ring": {"buildings": 2, "uplink_gbps": 100, "agreed_end": True},
    "ftar": {"ftar": {"sums": "ftar"}},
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


def slurm(kind, requeues):
    """Return the variables of the batch job in which ``kind`` runs, if it runs in one."""
    variables = {"SLURM_CLUSTER_NAME": "cluster", "SLURM_JOB_ID": "17", "SLURM_RESTART_COUNT": str(requeues)}
    return variables if kind in ("stream", "shuffled") else {}


def updates(folder):
    return sorted(set(map(int, (folder / "updates.txt").read_text().split())))


def finish(folder, command, **variables):
    """Train to the end, and return the weights."""
    with running(folder, command, **variables) as process:
        assert process.wait(TIMEOUT_S) == 0
    return json.loads((folder / "end.txt").read_text())


def terminate_in(folder, step, processes, killed=None):
    """Send SIGTERM to the starting ``processes`` in ``step``, after SIGKILL to the process ``killed``."""
    (folder / "updates.txt").unlink(missing_ok=True)
    (folder / f"hold-{step}").touch()
    while not (folder / "held").exists():
        assert all(process.poll() is None for process in processes)
        time.sleep(0.05)
    time.sleep(2)  # for the periodic save
    if killed:
        killed.kill()
        killed.wait()
    for process in processes:
        process.terminate()
    time.sleep(1)  # for the signal to reach the ranks
    (folder / f"hold-{step}").unlink()
    for process in processes:
        process.wait(TIMEOUT_S)
    (folder / "held").unlink()


def preempt(folder, step, requeues=0):
    with running(folder, COMMANDS[folder.name], **slurm(folder.name, requeues)) as process:
        terminate_in(folder, step, [process])


def lose_launcher(folder, step):
    port, token = free_port(), {"FTHSDP_TOKEN": "0" * 32}
    options = ["--replicas", 2, "--ranks-per-node", 1, "--interface", "lo", "--store-port", free_port()]
    node = [*earlier.FTHSDP, "node", f"127.0.0.1:{port}", "--host"]
    with (
        running(folder, [*LAUNCH, *options, "--port", port], **token) as launcher,
        running(folder, [*node, "gpu-1", "--place", "east", "--", "train.py", "indexed"], **token) as one,
        running(folder, [*node, "gpu-2", "--place", "west", "--", "train.py", "indexed"], **token) as other,
    ):
        terminate_in(folder, step, [one, other], killed=launcher)
    assert any(folder.glob("run/checkpoints/*/unlisted-*.json"))


def job(folder, other):
    """Store a job. Return its last step, and the weights of its uninterrupted run in ``other``."""
    kind = folder.name
    if kind in ("mixture", "stream"):
        preempt(folder, 2)
    if kind == "mixture":  # new weights need a resume, so the uninterrupted run begins here
        (folder / "remixed").touch()
        shutil.copytree(folder, other)
    weights = finish(folder if kind == "rollback" else other, COMMANDS[kind])
    if kind == "rollback":
        fthsdp(folder, "tell", "run", "go-back", 4)
    if kind == "unlisted":
        lose_launcher(folder, 7)
    else:
        preempt(folder, 6, requeues=int(kind == "stream"))
    return {"step": updates(folder)[-1], "weights": weights}


def undone(out):
    shutil.copytree(out / "unlisted", out / "undone")
    fthsdp(out / "undone", "tell", "run", "go-back", 4)


def unchanged(folder):
    folder.mkdir()
    (folder / "train.py").write_text(FORGETFUL)
    fthsdp(folder, "launch", "--folder", "run", "--standalone", "--nproc-per-node", 1, "train.py")
    (folder / "last.pt").unlink()


def status(folder):
    command = [*earlier.FTHSDP, "status", "--json", "run"]
    return json.loads(subprocess.run(command, cwd=folder, check=False, stdout=subprocess.PIPE).stdout)


def checkpoints_in(folder):
    (found,) = [*folder.glob("run"), *folder.glob("checkpoints-*")]
    return found


def emulation(out, name):
    (out / "faults.json").write_text(json.dumps({"schema": 1, "faults": FAULTS}))
    (out / f"{name}.json").write_text(json.dumps(EMULATIONS[name]))
    shape = ["--replicas", 4, "--ranks-per-replica", 2, "--steps", 72, "--checkpoint-every", 5]
    options = ["--config", f"{name}.json", "--faults", "faults.json", "--run-dir", name]
    return json.loads(fthsdp(out, "emulate", *shape, *options, "-q", "--json"))


def report(out, reported):
    for kind in COMMANDS:
        lines = fthsdp(out, "checkpoints", "--json", checkpoints_in(out / kind)).splitlines()
        reported[kind]["checkpoints"] = list(map(json.loads, lines))
    for kind in LAUNCHED:
        reported[kind] |= earlier.checked(out / kind / "run") | {"status": status(out / kind)}
    reported["unchanged"] = {"status": status(out / "unchanged")}


def pack(out, reported, here):
    earlier.anonymize(out)
    unwanted = ("lock", "trace.perfetto.json", "errors/*.txt", "train.py")
    for pattern in (*unwanted, "updates.txt", "end.txt", "bookmark-loaded"):
        for file in list(out.rglob(pattern)):
            file.unlink()
    with tarfile.open(here / "stored-2782de28.tar.xz", "w:xz", preset=9) as archive:
        archive.add(out, ".", filter=earlier.without_owner)
    text = json.dumps(reported, indent=1).replace(f"{out}/", "")
    (here / "stored-2782de28.json").write_text(text + "\n")


def main(sources, here):
    out = STORED_ROOT
    out.mkdir()
    with tempfile.TemporaryDirectory() as other, ExitStack() as stack:
        stack.callback(shutil.rmtree, out)
        imported = [sys.executable, "-c", "import ftruntime; print(ftruntime.__path__[0])"]
        assert subprocess.check_output(imported, cwd=out, text=True).strip() == str(sources / "ftruntime")
        reported = {kind: job(out / kind, Path(other, kind)) for kind in COMMANDS if kind != "undone"}
        undone(out)
        reported["undone"] = reported["unlisted"] | {"step": 4}
        unchanged(out / "unchanged")
        reported |= {name: emulation(out, name) for name in EMULATIONS}
        reported["rehearsal"] = earlier.rehearsal(out, sources)
        earlier.validation(out)
        report(out, reported)
        pack(out, reported, here)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
