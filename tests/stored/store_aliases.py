"""Stores the jobs of ``training_aliases.py``. Run it with release 0.11 installed, and name the folder of
this file: ``python store_aliases.py FOLDER``."""

import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

if __package__:
    from .store_4eab3f2 import without_owner
else:
    from store_4eab3f2 import without_owner

KINDS = ("source", "dataset")
STORED_STEPS, STEPS = 3, 7


def train(folder, steps, environment=None):
    """Run the job that ``folder`` is named after, and return what it ends with."""
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(Path(__file__).with_name("training_aliases.py"), folder / "train.py")
    launch = [sys.executable, "-m", "ftruntime.launch", "--replicas", "1", "--ranks", "2", "--folder", "run"]
    command = [*launch, "--", "train.py", folder.name, str(steps)]
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=300)
    return json.loads((folder / "end.json").read_text())


def main(here):
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(here / "aliases.tar.xz", "w:xz") as archive:
        for kind in KINDS:
            whole, stopped = (Path(scratch, name, kind) for name in ("whole", "stopped"))
            train(whole, STEPS)
            train(stopped, STORED_STEPS)
            archive.add(whole / "end.json", f"{kind}/uninterrupted.json", filter=without_owner)
            for part in ("checkpoints", "store/store.wal"):
                archive.add(stopped / "run" / part, f"{kind}/run/{part}", filter=without_owner)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
