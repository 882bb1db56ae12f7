"""Tests that the compiled core behaves like the Python one, and that a build of other sources is never
used."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ftruntime.compiled import CORE, STAMP, VARIABLE
from ftruntime.compiled import cache as core_cache

ROOT = Path(__file__).resolve().parents[2]
FAULTY = ("--faults", "table", "--mtbf-minutes", "2", "--steps", "25")
JOBS = (
    ("--replicas", "4", "--ranks-per-replica", "5", "--seed", "1", *FAULTY),
    ("--replicas", "3", "--ranks-per-replica", "9", "--seed", "2", "--catch-up", "zeros", *FAULTY),
    ("--replicas", "5", "--ranks-per-replica", "3", "--seed", "3", "--buckets", "3", *FAULTY),
    ("--replicas", "3", "--ranks-per-replica", "40", "--seed", "4", "--steps", "4"),
    ("--replicas", "3", "--ranks-per-replica", "2", "--fidelity", "tensor", *FAULTY),
)


def _python(*arguments, core=""):
    environment = {**os.environ, VARIABLE: str(core)}
    if core is None:
        del environment[VARIABLE]
    return subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, cwd=ROOT, env=environment, check=False
    )


def _emulate(job, folder, core):
    program = "from fthsdp.cli import main; main()"
    done = _python("-c", program, "emulate", *job, "--json", "-q", "--run-dir", str(folder), core=core)
    assert done.returncode == 0, done.stdout + done.stderr
    summary = json.loads(done.stdout)
    return summary["trace_hash"], summary["messages"], summary["faults_injected"]


@pytest.mark.skipif(bool(core_cache.missing_tool()), reason=core_cache.missing_tool() or "all is here")
@pytest.mark.slow
def test_the_compiled_core_leaves_the_same_traces(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv(VARIABLE, str(tmp_path))  # a variable that names no core must not stop a build
    core = core_cache.core_folder()
    build = core_cache.start_build(core, opt_level="0")
    assert core_cache.start_build(core.with_name("core-other")) is None, "one build at a time"
    assert build.wait() == 0, (core / core_cache.LOG).read_text()
    for variable, used in ((None, "compiled core"), ("off", "Python core")):
        job = ("emulate", *JOBS[3], "--run-dir", str(tmp_path / "run"))
        assert used in _python("-c", "from fthsdp.cli import main; main()", *job, core=variable).stdout
    names = "emulator.virtual.job.process", "emulator.virtual.engine.kernel", "ftruntime.protocol.ring"
    program = f"from importlib import import_module as i; print(*(i(n).__file__ for n in {names}), sep='\\n')"
    origins = _python("-c", program, core=core).stdout.split()
    assert len(origins) == 3 and all(Path(origin).is_relative_to(core) for origin in origins), origins
    injected = 0
    for number, job in enumerate(JOBS):
        compiled, python = (_emulate(job, tmp_path / f"{number}{c and 'c'}", c) for c in (str(core), ""))
        assert compiled == python, job
        injected += python[2]
    assert injected > 0


@pytest.mark.parametrize("stamp, word", [(None, "holds no compiled core"), ("0", "from other sources")])
def test_a_folder_without_the_core_of_these_sources_is_refused(tmp_path, stamp, word):
    if stamp is not None:
        (tmp_path / STAMP).write_text(stamp, encoding="ascii")
    done = _python("-c", "import emulator.virtual.engine.hashing", core=tmp_path)
    last = done.stderr.strip().splitlines()[-1]
    assert done.returncode == 1 and word in last and "python -m ftruntime.compiled.build" in last


def test_the_python_core_is_used_without_the_variable():
    found = "m.__file__ for m in map(sys.modules.get, sys.argv[1:]) if m"
    program = f"import sys, emulator.virtual.job.process; print(*({found}))"
    files = _python("-c", program, *CORE).stdout.split()
    assert files and all(file.endswith(".py") for file in files)


def test_a_command_reports_an_unusable_compiled_core_in_one_line(tmp_path):
    done = _python("-c", "from fthsdp.cli import main; main()", "emulate", core=tmp_path)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and "holds no compiled core" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    "variable, worth_s, builds", [(None, 0, True), (None, 3600, False), ("off", 0, False)]
)
def test_only_a_long_command_starts_a_build(tmp_path, monkeypatch, variable, worth_s, builds):
    monkeypatch.setenv("FTHSDP_CACHE", str(tmp_path))
    program = (
        f"from ftruntime.compiled import cache as c; c.WORTH_A_BUILD_S = {worth_s}; c.start_build = bool; "
        "from fthsdp.cli import main; main()"
    )
    job = ("--replicas", "2", "--ranks-per-replica", "1", "--steps", "1", "--run-dir", str(tmp_path / "run"))
    done = _python("-c", program, "emulate", *job, core=variable)
    assert done.returncode == 0 and "Python core" in done.stdout
    assert ("in the background" in done.stderr) == builds


def test_a_long_command_says_what_the_compiled_core_lacks(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FTHSDP_CACHE", str(tmp_path))
    monkeypatch.delenv("FTHSDP_COMPILED")
    monkeypatch.setattr(core_cache, "WORTH_A_BUILD_S", 0)
    monkeypatch.setattr(core_cache.finder, "CORE", ())  # this process has imported it
    monkeypatch.setitem(sys.modules, "mypyc", None)
    with core_cache.cached_core():
        pass
    assert "would make such a run faster, but fthsdp's extra 'compiled'" in capsys.readouterr().err


def test_a_failed_build_is_not_repeated_at_once_and_old_cores_are_deleted(tmp_path, monkeypatch):
    monkeypatch.setattr(core_cache, "missing_tool", str)
    failed, old = tmp_path / "core-failed", tmp_path / "core-old"
    failed.mkdir()
    old.mkdir()
    os.utime(old, (0, 0))
    assert core_cache.start_build(failed) is None
    assert list(tmp_path.glob("core-*")) == [failed]
