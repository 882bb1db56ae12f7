"""Makes release ba86b44e write jobs, and records what it reports about them and how it continues them.

``stored-ba86b44e.tar.xz`` and ``stored-ba86b44e.json`` were made once, with that release first on the path,
and are never made again::

    PYTHONPATH=CHECKOUT python tests/stored/store_ba86b44e.py CHECKOUT tests/stored
"""

import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

if __package__:
    from .store_4eab3f2 import checked, fthsdp, without_owner
else:
    from store_4eab3f2 import checked, fthsdp, without_owner

TRAINING = Path(__file__).resolve().with_name("training_ba86b44e.py")
STORED_STEPS = 6
ALL_STEPS = 12
RANKS = {"skips": 2, "phases": 1, "shards": 2, "huggingface": 1, "indexes": 17}


def launch(parent, kind, steps):
    """Start or continue the job in ``parent / kind``."""
    options = ["--replicas", 1 if kind == "indexes" else 2, "--ranks", RANKS[kind], "--folder", kind]
    fthsdp(parent, "launch", *options, "--", TRAINING, kind, steps, kind)


def job(out, kind):
    """Store a job that ended early. ``continued.json`` is the state to which the release continues it."""
    if kind == "skips":  # the skipped samples lie ahead of the stored state
        launch(out, kind, 9)
        fthsdp(out, "tell", kind, "skip", 8, 9)
        fthsdp(out, "tell", kind, "go-back", 4)
    launch(out, kind, STORED_STEPS)
    with tempfile.TemporaryDirectory() as other:
        copy = shutil.copytree(out / kind, Path(other, kind))
        launch(Path(other), kind, ALL_STEPS)
        shutil.copy(copy / f"end-{ALL_STEPS}.json", out / kind / "continued.json")
    lines = fthsdp(out, "checkpoints", "--json", kind).replace(f"{out}/", "").splitlines()
    return {**checked(out / kind), "checkpoints": list(map(json.loads, lines))}


def anonymize(out):
    """Remove what identifies the machine: its boot id and the jobs' tokens."""
    for file in list(out.rglob("clocks/*")):
        file.rename(file.with_suffix(".00000000-0000-0000-0000-000000000000_0_0"))
    for file in out.rglob("connect.json"):
        file.write_text(file.read_text().replace(json.loads(file.read_text())["token"], "0" * 32))
    for file in list(out.rglob("lock")):
        file.unlink()


def main(sources, here):
    with tempfile.TemporaryDirectory() as temporary:
        out = Path(temporary)
        imported = [sys.executable, "-c", "import ftruntime; print(ftruntime.__path__[0])"]
        assert subprocess.check_output(imported, cwd=out, text=True).strip() == str(sources / "ftruntime")
        reported = {kind: job(out, kind) for kind in RANKS}
        anonymize(out)
        with tarfile.open(here / "stored-ba86b44e.tar.xz", "w:xz", preset=9) as archive:
            archive.add(out, ".", filter=without_owner)
    (here / "stored-ba86b44e.json").write_text(json.dumps(reported, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve())
