"""Absurd numbers and files are refused in one line, before they take memory or start processes."""

import gzip
import resource
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from faultinject import JobShape
from fthsdp.cli import main
from ftruntime.protocol import sizes
from ftruntime.protocol.config import load
from ftruntime.system.files import read_bounded

ROOT = Path(__file__).parent.parent
JOB = "cluster: {gpus: 16}\nmodel: {parameters: 1B, step: 1 s}\nlayout: {replicas: 2}\n"
MANY = 10**9
LONG = "9" * 5000  # Python refuses to convert it
# Each command, and what its refusal says. If a limit were lost, none of these would take much.
QUICK = {
    "launch --replicas 65537 -- none.py": "65537 is not in the range 1<=x<=65536",
    "launch --replicas 2:65537 -- none.py": "65537 is not in the range 1<=x<=65536",
    "launch --replicas 2 --ranks 8388609 --ranks-per-node 1": "2 x 8388609 ranks are too many: a job has at",
    "launch --replicas 2 --ranks 513 -- none.py": "1,026 ranks are too many for one host: give a --ranks-per",
    "launch --ranks 1025 --ranks-per-node 1025": "1,025 ranks are too many for one host",
    f"launch --nnodes {LONG} none.py": "is not supported: give one number",
    f"launch --nnodes 2 --rdzv-endpoint localhost:{LONG} none.py": "is no HOST:PORT",
    f"launch --standalone --rdzv-conf join_timeout={LONG} none.py": "give a whole number of seconds",
    f"launch --replicas {LONG} -- none.py": "'--replicas'",
    f"launch --store etcd://localhost:{LONG} -- train.py": "is no HOST:PORT",
    "launch --store etcd://localhost:\N{SUPERSCRIPT TWO} -- train.py": "is no HOST:PORT",
    f"node localhost:{LONG} -- none.py": "is no HOST:PORT",
    f"doctor localhost:{LONG}": "is no HOST:PORT",
    f"run --mock-gpu h100:{LONG} -- train.py": "a host has 1 to",
    f"run --mock-gpu h100 --ranks {{n}} --vary n={LONG} -- train.py": "--ranks",
    "launch --rest nan -- none.py": "'--rest': nan is no number",
    "launch --rest inf -- none.py": "'--rest': inf is not in the range",
    "run --mock-gpu h100 --replicas 257 -- none.py": "257 is not in the range 1<=x<=256",
    f"run --mock-gpu h100 --tokens {2**63} -- none.py": f"{2**63} is not in the range",
    "status none --every nan": "'--every': nan is no number",
    "crashtest --patience inf -- none.py": "'--patience': inf is not in the range",
    "crashtest --faults deep -- train.py": "deep: not JSON: nested too deep; write",
    "crashtest --faults sparse -- train.py": "more than 64 MiB); name a schedule file that is smaller",
    "faults draw --replicas 65537 --hours 0": "replicas is 65537: it must be at most 65,536",
    "faults list --campaign nested": "nested too deeply; use",
    "emulate --streams 1048577 --steps 0": "streams is 1048577: it must be at most 1,048,576",
    "emulate --slots 65537 --steps 0": "ftar.slots is 65537: it must be at most 65,536",
    f"emulate --fan-out {2**63} --steps 0": f"fan_out is {2**63}: it must be at most",
    f"emulate --spare-hosts {MANY} --jitter 1": f"spare_hosts is {MANY}: it must be at most 16,777,216",
    "emulate --hbm-gib 1e308": "hbm_gib is 1e+308: it must be at most",
    "emulate --step-seconds 1e-9 --jitter 1": "step_seconds is 1e-09: it must be at least",
    "emulate --config sparse": "more than 1 MiB); name a TOML or JSON file that is smaller",
    "emulate --faults brief": "faults[0].duration: 1e-300 does not fit; write a number from 1e-06 to",
    "emulate --faults rows": "5,000,002 lines or JSON objects; keep at most 5,000,000",
    "validate sparse": "more than 1 MiB); name a YAML file that is smaller",
    "validate job.yaml --set failures.trace=rows": "5,000,002 lines or JSON objects; keep at most 5,000,000",
    "validate job.yaml --set failures.trace=sparse": "more than 128 MiB); name a log of failures that is",
    "validate job.yaml --set failures.trace=wide": "a line has more than 1,000,000 characters; name a",
    "fuzz --replay sparse": "more than 1 MiB); name a case.json that is smaller",
    "conformance matrix sparse": "more than 64 MiB; name a conformance report",
    "status nested": "nested too deeply; use",
}
# These would fill the memory.
CAPPED = {
    f"launch --replicas {MANY} -- none.py": f"{MANY} is not in the range",
    f"launch --nproc-per-node {MANY} none.py": f"{MANY} is not in the range",
    f"run --mock-gpu h100:8 --replicas 2 --ranks {MANY} -- train.py": f"{MANY} ranks are too many",
    f"run --mock-gpu h100:8 --fold --ranks {MANY} -- train.py": f"{MANY} ranks are too many",
    "run --mock-gpu h100 --calibrate huge -- train.py": "more than 1,024 MiB",
    f"emulate --streams {MANY}": f"streams is {MANY}",
    f"emulate --fold --ranks {MANY}": f"{MANY} ranks are too many",
    f"emulate --samples-per-step {MANY}": f"samples_per_step is {MANY}",
    "emulate --config chunks.toml": "ftar.chunk_bytes 1 makes 100,663,296 chunks",
    "crashtest --faults huge -- train.py": "more than 64 MiB",
    "crashtest --faults /dev/zero -- train.py": "more than 64 MiB",
    "crashtest --faults objects -- train.py": "20,000,002 lines or JSON objects",
    "validate job.yaml --set failures.trace=empty.gz": "40,000,001 lines",
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("job.yaml").write_text(JOB)
    return tmp_path


def sparse(name, size):
    with open(name, "wb") as file:
        file.truncate(size)


def wrong(expected, status, said):
    return (status != 2 or said.count("\n") != 1 or expected not in said) and f"{status}: {said[-500:]}"


def test_input_beyond_each_limit_is_refused_with_its_value_and_a_remedy(folder, monkeypatch):
    monkeypatch.setattr("fthsdp.cli.USE_COMPILED_CORE", ())
    sparse("sparse", 129 << 20)
    Path("deep").write_text(deep := "[" * 2_000_000 + "]" * 2_000_000)
    Path("rows").write_text("time,host,cause\n" + "\n" * 5_000_001)
    pause = '{"kind": "pause", "at": 1, "rank": [0, 0], "duration": 1e-300}'
    Path("brief").write_text(f'{{"schema": 1, "faults": [{pause}]}}')
    Path("wide").write_text("time,host,cause\n" + "," * 1_000_001)
    Path("nested").mkdir()
    for name in ("report.json", "connect.json"):
        Path("nested", name).write_text(f'{{"points": {deep}}}')
    results = {command: CliRunner().invoke(main, command.split()) for command in QUICK}
    assert not {c: why for c, r in results.items() if (why := wrong(QUICK[c], r.exit_code, r.output))}


def test_input_at_a_limit_is_accepted(tmp_path):
    for replicas, ranks in ((1 << 16, 256), (1, 1 << 24), (128, 8192)):
        assert JobShape(replicas=replicas, ranks_per_replica=ranks).ranks == replicas * ranks
        assert load({"replicas": replicas, "ranks_per_replica": ranks, "streams": 1 << 20}).streams == 1 << 20
    unpackers = {b"\x1f\x8b": gzip.open}
    (tmp_path / "fits").write_bytes(gzip.compress(bytes(2 << 20)))
    (tmp_path / "long").write_bytes(gzip.compress(bytes((2 << 20) + 1)))
    assert read_bounded(tmp_path / "fits", 2, unpackers) == bytes(2 << 20)
    with pytest.raises(OSError, match="more than 2 MiB"):
        read_bounded(tmp_path / "long", 2, unpackers)


def test_the_manual_states_the_limits():
    table = (ROOT / "docs/commands.md").read_text().partition("## Largest input")[2].partition("<!--")[0]
    limits = {name: value for name, value in vars(sizes).items() if name.startswith("MOST_")}
    assert {name for name, value in limits.items() if f" {value:,} " not in table.replace(";", " ")} == {
        "MOST_AMOUNT",
        "MOST_INTEGER",
    }


@pytest.mark.slow
def test_absurd_input_is_refused_within_two_gib_of_memory(folder):
    def cap():
        resource.setrlimit(resource.RLIMIT_DATA, (2 << 30, 2 << 30))  # without CUDA's mapped libraries
        resource.setrlimit(resource.RLIMIT_CPU, (20, 20))

    sparse("huge", 5 << 30)
    Path("chunks.toml").write_text("ftar.chunk_bytes = 1")
    Path("objects").write_bytes(b"[" + b"{}," * 20_000_000 + b"{}]")
    Path("empty.gz").write_bytes(gzip.compress(b"time,host,cause\n" + b",,\n" * 40_000_000, 1))
    for command, expected in CAPPED.items():
        words = [sys.executable, "-m", "fthsdp", *command.split()]
        done = subprocess.run(words, capture_output=True, text=True, preexec_fn=cap, timeout=120)
        assert not wrong(expected, done.returncode, done.stderr), command
