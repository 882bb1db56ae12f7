"""What both kinds of sites share: a working folder with the script's files."""

import os
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

MAIN = """
import os, penalties, play
os.environ.get("VARIABLE"), open("config.yaml").close()
play.main()
"""


@contextmanager
def entered(process):
    """Write the files of ``process``, and give this one its arguments and variables."""
    experiment = process.trials[0].experiment
    Path("train.py").write_text(MAIN)
    Path("penalties.py").write_text(f"PENALTY = {experiment.module}\n")
    Path("config.yaml").write_text(f"penalty: {experiment.config}\n")
    if process.is_new_pod and process.way in ("default", "named"):  # its checkpoints are on a volume
        shutil.rmtree(process.folder, ignore_errors=True)
    with (
        mock.patch.dict(os.environ, process.variables),
        mock.patch.object(sys, "argv", ["train.py", *process.arguments]),
    ):
        yield
