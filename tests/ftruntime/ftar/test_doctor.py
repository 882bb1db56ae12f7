"""Tests ``fthsdp doctor`` on CPUs, and its handling of members that hang, die or sum wrongly."""

import json
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from fthsdp.cli import main
from fthsdp.commands import doctor as command
from fthsdp.doctor import ring, trial
from fthsdp.doctor.findings import KILL, Begun, Finding, Request
from ftruntime.ftar import backends

REQUEST = Request(index=0, host="", port=0, remote=False, interface="", gpu=0, size_bytes=1024, seconds=0)


@pytest.mark.slow
def test_two_doctors_meet_and_each_saves_the_findings_of_both(tmp_path):
    pytest.importorskip("nixl")
    with socket.create_server(("127.0.0.1", 0)) as free:
        meeting = f"127.0.0.1:{free.getsockname()[1]}"
    words = [sys.executable, "-m", "fthsdp", "doctor", meeting, "--mib", "1", "--seconds", "0"]
    words += ["--checkpoints", "shared", "--out"]
    environment = {**os.environ, "FTHSDP_TOKEN": "a secret of this test", "TRITON_INTERPRET": "0"}
    options = {"cwd": tmp_path, "env": environment, "stdout": subprocess.PIPE, "text": True}
    doctors = [subprocess.Popen([*words, *own], **options) for own in (["0.json", "--listen"], ["1.json"])]
    outputs = [doctor.communicate(timeout=400)[0] for doctor in doctors]
    assert [doctor.returncode for doctor in doctors] == [0, 0], outputs
    assert "all are correct under load" in outputs[1] and "FTAR reaches" in outputs[1]
    first, second = (json.loads((tmp_path / f"{index}.json").read_text()) for index in range(2))
    assert first["complete"] and first["findings"][-2]["check"] == KILL and "secret" not in str(first)
    assert "through a kill and a hang" in outputs[0] and "one reader: " in outputs[1]
    assert not list((tmp_path / "shared").iterdir())
    assert {found["member"] for found in second["findings"] if found["check"] == "transport"} == {0, 1}


@pytest.mark.parametrize(
    "status, outcome", [("warning", "PASSED."), ("failed", "FAILED: all-reduce results.")]
)
def test_the_outcome_is_followed_by_one_line_of_what_was_not_tested(status, outcome):
    findings = [Finding("bits of ftar", status, ""), Finding("storage", "skipped", "")]
    first, last = command._verdict(findings, False, False, "doctor.json")
    assert first.startswith(outcome) and last.startswith("Not tested: storage") and "GPUs" in last


def test_a_back_end_that_repeats_its_first_sums_fails_the_check_of_bits(monkeypatch):
    def all_reduce(wanted):
        if wanted.round == 1:
            first.extend(made._gradient(0, bucket) + made._gradient(1, bucket) for bucket in range(5))
        for total, values in zip(wanted.sums, first, strict=True):
            total.view(values.dtype).copy_(values)

    first = []
    stale = SimpleNamespace(card=b"", meet=lambda *_: None, all_reduce=all_reduce)
    monkeypatch.setattr(backends, "chosen", lambda *_: lambda me: stale)
    monkeypatch.setenv(backends.DIRECT_VARIABLE, "")
    made = ring.Ring(ring.Site(REQUEST, "cpu", "", lambda value: value), "ftar")
    wrong = []
    for _ in range(2):
        made.sum()
        wrong.append(made.wrong_values())
    assert wrong == [0, sum(made.sizes) // 4]


@pytest.mark.parametrize(
    ("first", "second", "life", "text"),
    [(1.0, 1.000001, 2, "DIFFERENT"), (1.001, 1.001, 2, "by 0.001"), (1.0, 1.0, 3, "needed 1 and 4 starts")],
)
def test_the_trial_fails_if_weights_differ_or_a_replica_restarts_without_a_fault(first, second, life, text):
    disturbed = [[trial.RankResult(9, 0, [first])], [trial.RankResult(9, life, [second])]]
    finding = trial.judge(disturbed, [[trial.RankResult(9, 0, [1.0])]] * 2)
    assert finding.status == "failed" and text in finding.text


@pytest.mark.parametrize(("dies", "text"), [(False, "not ended in 0.01 s"), (True, "ended with status -11")])
def test_a_check_fails_if_its_member_hangs_or_dies(dies, text):
    ours, theirs = os.pipe()
    with open(ours, "rb", buffering=0) as pipe, open(theirs, "wb", buffering=0) as member:
        member.write(msgspec.json.encode(Begun("bits", 0.01)) + b"\n")
        if dies:
            member.close()
        (finding,) = command._findings(REQUEST, SimpleNamespace(wait=lambda: -11), pipe)
    assert (finding.check, finding.status) == ("bits", "failed") and text in finding.text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--listen", "needs this host's name"),
        ("head", "no HOST:PORT"),
        ("127.0.0.1:29660", "set FTHSDP_TOKEN"),
        ("--interface nonesuch", "fits no address"),
        ("--mib 0", "--mib"),
        ("--out no/such.json", "no folder"),
    ],
)
def test_bad_input_gives_a_one_line_error(arguments, message, monkeypatch, tmp_path):
    monkeypatch.delenv("FTHSDP_TOKEN", raising=False)
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, ["doctor", *arguments.split()])
    assert result.exit_code == 2 and message in result.output and result.output.count("\n") == 1
