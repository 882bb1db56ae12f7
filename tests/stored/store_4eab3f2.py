"""Makes release 4eab3f2 write jobs, a rehearsal and a validation, and records what it reports about them.

``stored-4eab3f2.tar.xz`` and ``stored-4eab3f2.json`` were made once, by a Python in which that release and no
other was installed, and are never made again::

    python tests/stored/store_4eab3f2.py CHECKOUT tests/stored
"""

import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from faultinject.checker import LogReader

TRAINING = Path(__file__).resolve().with_name("training_4eab3f2.py")
FTHSDP = [sys.executable, "-c", "from fthsdp.cli import main; main()"]
STORED_STEPS = 10
ALL_STEPS = 16
LAUNCH_OPTIONS = {"indexed": [], "iterable": [], "shrunk": ["--ranks", "2", "--on-gpu-loss", "shrink"]}
CRASH = '{"schema": 1, "faults": [{"kind": "crash", "step": 3, "phase": "forward", "rank": [1, 0]}]}\n'
JOB_FILE = """\
name: with units and shrinking
cluster: {gpus: 64, buildings: 2, hbm: 80 GB}
model: {parameters: 1B, step: 20 s, buckets: 2}
layout: {replicas: 4, min_replicas: 2, spare_hosts: 2}
runtime: {on_gpu_loss: shrink, batch: elastic}
failures: {mtbf: 9 min, restart: 200 s, repair: 10 min}
checkpoints: {pause: 10 s}
plan: {days: 10, gpu_hour_price: 2}
shrink: {by: domain, domain_gpus: 8}
accept: {effective_training_time: 50%}
run: {hours: 0.3, seeds: 1}
"""


def fthsdp(folder, *words, status=0):
    """Run a command in ``folder``, and return its standard output."""
    command = [*FTHSDP, *map(str, words)]
    done = subprocess.run(command, cwd=folder, check=False, stdout=subprocess.PIPE, text=True)
    assert done.returncode == status, f"{words} ended with {done.returncode}: {done.stdout}"
    return done.stdout


def launch(parent, kind, steps):
    """Start or continue the job in ``parent / kind``."""
    options = ["--replicas", 2, "--folder", kind, *LAUNCH_OPTIONS[kind]]
    fthsdp(parent, "launch", *options, "--", TRAINING, kind, steps, kind)


def checked(folder):
    """The checker's verdict on a job, and the number of entries in each journal."""
    verdict = json.loads(fthsdp(folder, "check", "--json", "."))
    journals = sorted((folder / "journals").glob("*.log"))
    return {**verdict, "entries": {path.name: len(list(LogReader(path))) for path in journals}}


def job(out, kind):
    """Store a job that ended early. ``uninterrupted`` is the state of the same job after all steps."""
    launch(out, kind, STORED_STEPS)
    with tempfile.TemporaryDirectory() as other:
        launch(Path(other), kind, ALL_STEPS)
        shutil.copy(Path(other, kind, f"end-{ALL_STEPS}.json"), out / kind / "uninterrupted.json")
    return checked(out / kind)


def rehearsal(out, sources):
    """Store a folded rehearsal with a crash, and run the emulation that it proposes."""
    (out / "crash.json").write_text(CRASH)
    shutil.copy(sources / "examples/rehearse.py", out)
    options = ["--mock-gpu", "h100:2", "--replicas", 2, "--ranks", 8, "--fold", "--faults", "crash.json"]
    program = ["rehearse.py", "--width", 64, "--length", 16, "--steps", 8]
    fthsdp(out, "run", *options, "--folder", "rehearsal", "--", *program)
    (out / "rehearse.py").unlink()
    (out / "crash.json").unlink()
    config = ["--config", "rehearsal/emulate.json"]
    emulated = json.loads(fthsdp(out, "emulate", *config, "-q", "--json", "--run-dir", "emulated"))
    return {**checked(out / "rehearsal"), "emulated": emulated}


def validation(out):
    (out / "job.yaml").write_text(JOB_FILE)
    fthsdp(out, "validate", "job.yaml", "--jobs", 1, "-q", status=1)  # NO-GO: one seed is too few
    (out / "validation/report.html").unlink()


def without_owner(member):
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def anonymize(out):
    """Remove what identifies the machine: absolute paths, its boot id and the jobs' tokens."""
    for name in ("rehearsal/emulate.json", "emulated/settings.json"):
        (out / name).write_text((out / name).read_text().replace(f"{out}/", ""))
    for file in list(out.rglob("clocks/*")):
        file.rename(file.with_suffix(".00000000-0000-0000-0000-000000000000_0_0"))
    for file in out.rglob("connect.json"):
        file.write_text(file.read_text().replace(json.loads(file.read_text())["token"], "0" * 32))


def pack(out, reported, here):
    anonymize(out)
    for file in [*out.rglob("lock"), *out.rglob("trace.perfetto.json")]:
        file.unlink()
    with tarfile.open(here / "stored-4eab3f2.tar.xz", "w:xz", preset=9) as archive:
        archive.add(out, ".", filter=without_owner)
    (here / "stored-4eab3f2.json").write_text(json.dumps(reported, indent=1) + "\n")


def main(sources, here):
    with tempfile.TemporaryDirectory() as temporary:
        out = Path(temporary)
        imported = [sys.executable, "-c", "import ftruntime; print(ftruntime.__path__[0])"]
        assert subprocess.check_output(imported, cwd=out, text=True).strip() == str(sources / "ftruntime")
        reported = {kind: job(out, kind) for kind in LAUNCH_OPTIONS}
        reported["rehearsal"] = rehearsal(out, sources)
        validation(out)
        pack(out, reported, here)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
