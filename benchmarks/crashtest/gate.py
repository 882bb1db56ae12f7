"""Plants each mutant of the runtime in a copy, and runs the test that ``tests/gate.toml`` names for it.

    python -m benchmarks.crashtest.gate [--jobs 2] [MUTANT]...

The same tests must first pass without a mutant. The exit status is 1 if they do not, or if a mutant passes.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.gate import TABLE
from tests.tools.mutants.table import ROOT, bent_sources, mutants

FOLDERS = ("fthsdp", "ftruntime", "emulator", "faultinject", "conformance", "tests", "benchmarks")
MUTANTS = {mutant.name: mutant for mutant in mutants("runtime.toml")}
TESTS = {name: test for test, names in TABLE["catches"].items() for name in names}


def run_tests(tests: list[str], sources: dict[str, str]) -> tuple[int, str]:
    """Run ``tests`` with these ``sources`` of modules. Return pytest's status, and its first error."""
    with tempfile.TemporaryDirectory() as copy, tempfile.TemporaryDirectory() as scratch:
        for folder in FOLDERS:
            shutil.copytree(ROOT / folder, Path(copy, folder))
        shutil.copy(ROOT / "pyproject.toml", copy)
        for module, source in sources.items():
            Path(copy, f"{module.replace('.', '/')}.py").write_text(source, encoding="utf-8")
        command = [sys.executable, "-m", "pytest", "-qx", "--tb=short", *tests]
        variables = {**os.environ, "PYTHONPATH": copy, "TMPDIR": scratch}
        done = subprocess.run(command, cwd=copy, env=variables, capture_output=True, text=True, check=False)
    error = re.search(r"^(?:E +|ERROR:? )(.*)", done.stdout + done.stderr, re.M)
    return done.returncode, error[1][:160] if error else ""


def is_caught(name: str) -> bool:
    status, error = run_tests([TESTS[name]], bent_sources(MUTANTS[name]))
    caught = status == pytest.ExitCode.TESTS_FAILED
    print(f"{name}: {'caught' if caught else 'NOT CAUGHT'}: {error or TESTS[name]}", flush=True)
    return caught


def main() -> int:
    parser = argparse.ArgumentParser(description="Check that the tests of .ci/run catch the planted bugs.")
    parser.add_argument("names", nargs="*", default=list(MUTANTS), metavar="MUTANT")
    parser.add_argument("--jobs", type=int, default=2, help="mutants at a time")
    options = parser.parse_args()
    if unknown := set(options.names) - set(TESTS):
        parser.error(f"tests/gate.toml names no test for {', '.join(sorted(unknown))}")
    status, error = run_tests(sorted({TESTS[name] for name in options.names}), {})
    print(f"without a mutant: {f'FAILED: {error}' if status else 'passed'}", flush=True)
    if status:
        return 1
    with ThreadPoolExecutor(options.jobs) as threads:
        caught = sum(threads.map(is_caught, options.names))
    print(f"{caught} of {len(options.names)} mutants are caught")
    return int(caught < len(options.names))


if __name__ == "__main__":
    sys.exit(main())
