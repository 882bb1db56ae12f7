"""Makes release 57def889 write jobs, a dry run, a validation and a crash test's report, and records what it
reports about them and how it continues the jobs.

``stored-57def889.tar.xz`` and ``stored-57def889.json`` were made once, with that release first on the path,
and are never made again::

    PYTHONPATH=CHECKOUT python tests/stored/store_57def889.py CHECKOUT tests/stored
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

from emulator.virtual.workers.ports import free_port

if __package__:
    from . import store_4eab3f2 as earlier
else:
    import store_4eab3f2 as earlier

fthsdp = earlier.fthsdp
TRAINING = Path(__file__).resolve().with_name("training_57def889.py")
STORED_STEPS = 6
ALL_STEPS = 12
RANKS = {"mixture": 2, "sharded": 1, "unsplit": 1, "hosts": 1}
HOSTS = ("gpu-1", "gpu-2", "gpu-3")
FORGETFUL = """\
import os, torch
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
done, weights = torch.load("last.pt") if os.path.exists("last.pt") else (0, model.state_dict())
model.load_state_dict(weights)
for step in range(done, 5):
    optimizer.zero_grad()
    model(torch.full((2, 2), step + 1.0)).sum().backward()
    optimizer.step()
    torch.save((step + 1, model.state_dict()), "last.pt")
"""


def launch(parent, kind, steps):
    """Start or continue the job in ``parent / kind``."""
    shutil.copy(TRAINING, parent)
    program = [TRAINING.name, kind, str(steps), kind]
    options = ["--replicas", 2, "--ranks", RANKS[kind], "--folder", kind]
    if kind != "hosts":
        fthsdp(parent, "launch", *options, "--", *program)
        return
    port = free_port()
    node = [*earlier.FTHSDP, "node", f"127.0.0.1:{port}", "--host"]
    with mock.patch.dict(os.environ, FTHSDP_TOKEN="0" * 32):
        nodes = [subprocess.Popen([*node, host, "--", *program], cwd=parent) for host in HOSTS]
        try:
            ports = ["--port", port, "--store-port", free_port()]
            fthsdp(parent, "launch", *options, "--ranks-per-node", 1, "--interface", "lo", *ports)
        finally:
            for process in nodes:
                process.kill()
                process.wait()


def job(out, kind):
    """Store a job that ended early. ``continued.json`` is the state to which the release continues it."""
    launch(out, kind, STORED_STEPS)
    with tempfile.TemporaryDirectory() as other:
        copy = shutil.copytree(out / kind, Path(other, kind))
        launch(Path(other), kind, ALL_STEPS)
        shutil.copy(copy / f"end-{ALL_STEPS}.json", out / kind / "continued.json")
    lines = fthsdp(out, "checkpoints", "--json", kind).replace(f"{out}/", "").splitlines()
    return {**earlier.checked(out / kind), "checkpoints": list(map(json.loads, lines))}


def crash_test(folder):
    """Return the JSON report on a script that forgets its optimizer."""
    (folder / "train.py").write_text(FORGETFUL)
    faults = json.dumps([{"kind": "job_killed", "step": 3, "point": "compute.launch"}])
    fthsdp(folder, "crashtest", "--faults", faults, "--json", "report.json", "--", "train.py", status=1)
    return json.loads((folder / "report.json").read_text())


def main(sources, here):
    with tempfile.TemporaryDirectory() as temporary, tempfile.TemporaryDirectory() as other:
        out = Path(temporary)
        imported = [sys.executable, "-c", "import ftruntime; print(ftruntime.__path__[0])"]
        assert subprocess.check_output(imported, cwd=out, text=True).strip() == str(sources / "ftruntime")
        reported = {"crashtest": crash_test(Path(other))}
        reported |= {kind: job(out, kind) for kind in reversed(RANKS)}
        reported["rehearsal"] = earlier.rehearsal(out, sources)
        earlier.validation(out)
        earlier.anonymize(out)
        for pattern in ("lock", "trace.perfetto.json", "bookmark-loaded-*", "errors/*.txt", TRAINING.name):
            for file in list(out.rglob(pattern)):
                file.unlink()
        with tarfile.open(here / "stored-57def889.tar.xz", "w:xz", preset=9) as archive:
            archive.add(out, ".", filter=earlier.without_owner)
    (here / "stored-57def889.json").write_text(json.dumps(reported, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
