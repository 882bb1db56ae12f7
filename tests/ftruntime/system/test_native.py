"""C++ sources are built once, into a cache, and failures are one line."""

import ctypes
import subprocess
import sys

import pytest

from ftruntime.system.native import BuildError, build_library


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("CXX", raising=False)
    (tmp_path / "base.h").write_text("#define BASE 40\n")
    file = tmp_path / "answer.cpp"
    file.write_text('#include "base.h"\nextern "C" int answer() { return BASE + EXTRA; }\n')
    return file


def answer(source, extra):
    return ctypes.CDLL(str(build_library(source, [f"-DEXTRA={extra}"]))).answer()


def test_flags_and_headers_select_the_library_and_a_cached_one_needs_no_compiler(source, monkeypatch):
    assert (answer(source, 2), answer(source, 3)) == (42, 43)
    source.with_name("base.h").write_text("#define BASE 50\n")
    assert answer(source, 2) == 52
    monkeypatch.setenv("PATH", "")
    assert answer(source, 2) == 52
    with pytest.raises(BuildError, match=r"^answer.cpp needs a C\+\+ compiler .* set CXX$"):
        answer(source, 4)


def test_one_of_many_processes_compiles(source, tmp_path, monkeypatch):
    compiler = tmp_path / "compiler.sh"
    compiler.write_text(f'echo run >> {tmp_path}/runs; sleep 0.3; exec c++ "$@"\n')
    monkeypatch.setenv("CXX", f"sh {compiler}")
    call = f"build_library(Path({str(source)!r}), ['-DEXTRA=1'])"
    program = f"from ftruntime.system.native import *; import ctypes; exit(ctypes.CDLL(str({call})).answer())"
    processes = [subprocess.Popen([sys.executable, "-c", program]) for _ in range(3)]
    assert [process.wait() for process in processes] == [41] * 3
    assert (tmp_path / "runs").read_text() == "run\n"


def test_a_compile_error_names_its_log(source, tmp_path):
    with pytest.raises(BuildError, match=r"^\S+ cannot compile answer.cpp: see \S+\.log, .*$"):
        build_library(source)
    (log,) = (tmp_path / "cache").glob("*.log")
    assert "EXTRA" in log.read_text() and not list(log.parent.glob("*.so"))


def test_a_cache_that_others_can_write_is_refused(source, tmp_path):
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache").chmod(0o777)
    with pytest.raises(BuildError, match="other users can write"):
        answer(source, 1)
