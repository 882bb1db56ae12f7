"""Makes a release write a small example of each stored format, and records what it reports about them.

``stored.tar.xz`` and ``stored.json`` were made by the first release, with its sources on the path::

    PYTHONPATH=CHECKOUT python tests/stored/store_all.py CHECKOUT tests/stored

They are never made again; a release that writes something in another way adds an archive of its own.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from importlib import import_module
from itertools import chain
from pathlib import Path
from unittest import mock

import msgspec

from faultinject.checker import LogReader
from ftruntime.protocol.store import View
from ftruntime.stores import DurableRegister, durable, history_of

TRAINING = Path(__file__).with_name("training.py")
STEPS, SLOW_S = 20, 6.0
FTHSDP = [sys.executable, "-c", "from emulator.cli import main; main()"]
TWO_FAULTS = """\
{"schema": 1,
 "faults": [
  {"kind": "crash", "step": 3, "phase": "commit", "rank": [2, 0]},
  {"kind": "store_away", "at": 150, "duration": 60}
]}
"""
JOB = """\
name: of the first release
cluster: {gpus: 64, buildings: 2, hbm_gib: 80}
model: {parameters: 1e9, step_seconds: 20, buckets: 2}
layout: {replicas: 4, min_replicas: 2}
runtime: {catch_up: zeros, timeouts: {chunk: 15}}
failures: {trace: failures.csv, restart_seconds: 200}
accept: {effective_training_time: 0.5}
run: {hours: 0.3, seeds: 1}
"""
FAILURES = """\
time,host,cause
2026-01-31T12:00:00,node017,HBM3 memory
2026-01-31T12:07:30,node003,
2026-01-31T12:21:00,node017,network
"""
SACCT = """\
State|End|FailedNode|NodeList
NODE_FAIL|2026-01-31T12:00:00|node017|node[001-064]
COMPLETED|2026-01-31T12:03:00|None|node[001-064]
FAILED|2026-01-31T12:09:00||node[005-064]
"""


def ran(*words: str, **options) -> str:
    """What a command says, whatever it ends with."""
    done = subprocess.run(words, check=False, stdout=subprocess.PIPE, text=True, **options)
    assert done.returncode in (0, 1), f"{words} ended with {done.returncode}"
    return done.stdout


def job(out: Path) -> dict:
    """A job of real processes, of which one was killed."""
    shape = ["--replicas", "2", "--ranks", "2", "--folder", "job"]
    script = [str(TRAINING), str(STEPS), str(SLOW_S), "job"]
    ran(sys.executable, "-m", "ftruntime.launch", *shape, "--", *script, cwd=out)
    found = json.loads(ran(*FTHSDP, "check", "--json", "job", cwd=out))
    entries = {path.name: len(list(LogReader(path))) for path in sorted((out / "job/journals").glob("*.log"))}
    return {**found, "entries": entries}


def store(out: Path) -> dict:
    """The store of that job once more, its log shortened on the way: a snapshot, and changes after it."""
    kept = DurableRegister(out / "store")
    with mock.patch.object(durable, "COMPACT", 12_000):
        for carried in history_of(out / "job/store"):
            kept.execute(carried.request, carried.time)
            kept.commit()
    head, leases = kept.register.head, sorted(kept.register.leases)
    view = View(head, tuple(kept.register.records.values()), tuple(leases))
    shown = import_module("ftruntime.observe.status").status(view, ())
    kept.close()
    place = {"version": head.version, "round": head.round, "step": head.end.step}
    return {**place, "job": head.job, "leases": leases, "status": shown}


def runs(out: Path) -> dict:
    """Emulations: of one process, folded, and of two workers."""
    (out / "faults.json").write_text(TWO_FAULTS)
    shape, faults = ["--replicas", "3", "--ranks-per-replica"], ["--faults", "faults.json"]
    found = {}
    for name, *words in (
        ("run", *shape, "2", "--steps", "20", "--checkpoint-every", "5", *faults),
        ("folded", *shape, "40", "--steps", "12", "--fold", *faults),
        ("workers", *shape, "2", "--steps", "8", "--workers", "2"),
    ):
        found[name] = json.loads(ran(*FTHSDP, "emulate", *words, "-q", "--json", "--run-dir", name, cwd=out))
    return found


def schedules(out: Path) -> dict:
    """Every kind of fault, as the model of failures and the strategies write it, and at a fault point."""
    faults, strategies = import_module("faultinject"), import_module("faultinject.strategies")
    shape = faults.JobShape(replicas=6, ranks_per_replica=16, min_replicas=2)
    drawn = [strategies.faults(shape, kinds=[kind]).example() for kind in faults.KINDS]
    text = '{"schema": 1, "faults": [{"kind": "crash", "point": "vote.yes", "rank": [3, 7]}]}'
    every = faults.Schedule(job=shape, faults=(*drawn, *faults.loads(text).faults))
    faults.dump(every, out / "every-kind.json")
    return {"every-kind.json": len(every.faults)}


def campaign(out: Path, sources: Path) -> dict:
    """A few random schedules, and a case as it is kept when it fails."""
    ran(*FTHSDP, "fuzz", "--schedules", "3", "--out", "fuzz", "-q", cwd=out)
    case = import_module("faultinject.fuzz").draw_case(0, 2)
    import_module("emulator.fuzz.failure").write_failure(out / "fuzz/failures/000002", 0, case, case)
    return {"000002": msgspec.to_builtins(case), "report": json.loads((out / "fuzz/report.json").read_text())}


def validation(out: Path) -> dict:
    """The answer to a job file with a record of failures."""
    for name, text in (("job.yaml", JOB), ("failures.csv", FAILURES), ("sacct.txt", SACCT)):
        (out / name).write_text(text)
    ran(*FTHSDP, "validate", "job.yaml", "--jobs", "1", "-q", cwd=out)
    (out / "validation/report.html").unlink()
    read = import_module("emulator.forecast.recorded").read_events
    return {name: msgspec.to_builtins(read(out / name)) for name in ("failures.csv", "sacct.txt")}


def conformance(out: Path, sources: Path) -> None:
    """A report on a good source of samples, and on a bad one."""
    package = sources / "tests/conformance/third_party"
    paths = os.pathsep.join([str(sources), str(package / "src")])
    words = ["-m", "pytest", "-q", "-p", "conformance.plugin", "-p", "no:cacheprovider"]
    words += [f"--conformance-report={out / 'report'}", str(package / "tests")]
    ran(sys.executable, *words, cwd=out, env={**os.environ, "PYTHONPATH": paths})


def main(sources: Path, here: Path) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        out = Path(temporary)
        said = {"job": job(out), "store": store(out), "runs": runs(out), "schedules": schedules(out)}
        said |= {"fuzz": campaign(out, sources), "failures": validation(out)}
        conformance(out, sources)
        for left in chain(out.rglob("lock"), out.rglob("trace.perfetto.json")):
            left.unlink()
        shutil.rmtree(out / ".hypothesis", ignore_errors=True)
        with tarfile.open(here / "stored.tar.xz", "w:xz", preset=9) as archive:
            archive.add(out, ".", filter=_nobodys)
    (here / "stored.json").write_text(json.dumps(said, indent=1) + "\n")


def _nobodys(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
