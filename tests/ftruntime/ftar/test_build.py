"""Compiles the kernels without a GPU, and checks that the generated code orders its accesses to the flags."""

import json
import os
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["80", "90", "100"])
def built(request):
    words = [sys.executable, "-m", "tests.tools.kernel_build", "--arch", request.param, "--json"]
    environment = {name: value for name, value in os.environ.items() if name != "TRITON_INTERPRET"}
    ended = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def test_the_kernel_fits_512_threads_without_register_spills(built):
    assert [row["dtype"] for row in built] == ["float32", "bfloat16", "float16", "float32/bfloat16"]
    for row in built:
        assert row["registers"] <= 65536 // 512 and row["spilled"] == 0 and row["cubin_bytes"] > 0, row


def test_the_kernel_accesses_flags_with_system_scope_ordering(built):
    for row in built:
        ptx = row["ptx"]
        assert "fence.acq_rel.sys" in ptx, "data is read after TAIL"
        assert re.search(r"atom\.global\.sys\.release\.exch", ptx), "HEAD is written after data"
        assert "%globaltimer" in ptx, "the deadline is by the GPU's own clock"
        atomics = re.findall(r"\b(?:atom|red)\.\S+", ptx)
        assert len(atomics) == 1, f"the host's words are only read: {atomics}"


def test_data_moves_in_vectors_of_16_bytes(built):
    for row in built:
        loads = re.findall(r"ld\.global(\S*) ", row["ptx"])
        narrow = {".v2.b32"} if "/" in row["dtype"] else set()  # the same four elements, as bfloat16
        assert set(loads) == {".v4.b32"} | narrow, loads


def test_interpreted_kernels_are_not_compiled():
    words = [sys.executable, "-m", "tests.tools.kernel_build"]
    ended = subprocess.run(words, env=os.environ | {"TRITON_INTERPRET": "1"}, capture_output=True, text=True)
    assert ended.returncode != 0 and "unset it" in ended.stderr and "Traceback" not in ended.stderr
