"""The hardware check runs where there is none, and compares what it says it compares."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.ftar import hardware

pytestmark = pytest.mark.real_time

ROOT = Path(__file__).resolve().parents[2]
pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
pytest.importorskip("triton", reason="pip install 'fthsdp[cuda]' brings Triton")


@pytest.mark.slow
def test_the_hardware_check_runs_without_a_gpu():
    words = [sys.executable, "benchmarks/ftar/hardware.py", "--quick", "--json"]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=900)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    found = json.loads(ended.stdout.splitlines()[-1])
    rows = [row for part in hardware.PARTS for row in found[part]]
    assert not [row for row in rows if "failed" in row]
    assert {row["dtype"] for row in found["ring"]} == set(hardware.DTYPES)
    assert all(row["right"] and row["ftar_s"] > 0 for row in found["ring"])
    assert found["control"][0]["s_a_chunk"] > 0 and found["offload"][0]["right"]
    for part in ("bits", "hazards", "recovery", "threads", "training"):
        assert found[part] and all(row["right"] for row in found[part]), part
    assert [part for step in hardware.STEPS.values() for part in step] == list(hardware.PARTS)


def test_a_failed_part_is_reported_in_one_line_and_the_rest_still_runs(monkeypatch, capsys):
    monkeypatch.setitem(hardware.PARTS, "wire", lambda options: sys.exit("nothing was said for 300 s"))
    monkeypatch.setitem(hardware.PARTS, "control", lambda options: [{"s_a_chunk": 2e-5}])
    with pytest.raises(SystemExit) as ended:
        hardware.main(["--quick", "--only", "wire", "control"])
    assert ended.value.code == 1
    shown = capsys.readouterr().out
    assert "| WRONG | nothing was said for 300 s |" in shown and "| 20.0 |" in shown


@pytest.mark.slow
def test_a_ring_of_one_member_is_refused():
    words = [sys.executable, "benchmarks/ftar/hardware.py", "--members", "1"]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert ended.returncode != 0 and "write 2 or more" in ended.stderr and "Traceback" not in ended.stderr
