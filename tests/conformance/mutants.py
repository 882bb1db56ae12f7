"""Runs the broken back ends of broken_*.py. Each is a subclass of its file's ``Base``, with:

fails:   the tests that must notice
exact:   unless False, the whole suite is run and no other test may fail
says:    a text that the failure must contain
report:  OWNER/REPOSITORY#NUMBER of a public report of a similar fault
"""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

from conformance.results import load

ROOT = Path(__file__).resolve().parents[2]
FILES = sorted(Path(__file__).parent.glob("broken_*.py"))


def mutants_of(file):
    return import_module(f"tests.conformance.{file.stem}").Base.__subclasses__()


def name_of(check):
    return check.test.rpartition("::")[2].partition("[")[0]


def run(folder, *arguments):
    """What pytest prints, and the checks of its report."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        f"--conformance-report={folder}",
    ]
    ran = subprocess.run([*command, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=900)
    assert ran.returncode in (0, 1), ran.stdout + ran.stderr
    return ran.stdout, load(Path(folder) / "report.json").checks


def run_file(file, folder):
    """What pytest prints, and {back end: its checks}. One process for all, since its start costs most."""
    selected = []
    for mutant in mutants_of(file):
        whole, prefix = getattr(mutant, "exact", True) or not mutant.fails, f"{file}::{mutant.__name__}"
        selected += [prefix] if whole else [f"{prefix}::{test}" for test in sorted(mutant.fails)]
    printed, checks = run(folder, *selected)
    return printed, {m: [c for c in checks if c.backend.endswith(f":{m.__name__}")] for m in mutants_of(file)}
