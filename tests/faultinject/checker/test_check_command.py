"""``fthsdp check`` says what is missing from a job's journals, and needs no more memory for a longer job."""

import json
import shutil
import subprocess
import sys
import tarfile
import tracemalloc
from pathlib import Path

import pytest
from click.testing import CliRunner

from faultinject.checker.overlap import KEPT, Overlap
from faultinject.checker.reader import LogReader
from faultinject.journals.gaps import find_gaps
from faultinject.journals.merge import Logs, merge
from faultinject.journals.run_log import read_logs
from faultinject.journals.scratch import Scratch
from fthsdp.cli import main
from tests.event_logs import write

SCRIPT = """
import os, threading, torch
from torch.utils.data import DataLoader
from fthsdp import Sharded, Trainer

def make(shard, shards):  # the second shard begins within the first
    return DataLoader(torch.arange(200.0).view(-1, 2)[shard * int(os.environ["OFFSET"]) :][:40], batch_size=2)

is_victim = (os.environ["FTHSDP_REPLICA"], os.environ["FTHSDP_LIFE"]) == ("1", "0")
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
config = {"timeouts": {"round": float(os.environ["ROUND"]), "chunk": float(os.environ["ROUND"]) / 3}}
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
job = Trainer(model, optimizer, Sharded(make, 2), batch="constant", audit=True, config=config)
for step in job.steps(until=12):
    if is_victim and step.number == int(os.environ["HANG"]):
        threading.Event().wait()
    for x in step:
        step.backward(model(x).square().mean())
"""


def launched(folder, **variables):
    (folder / "train.py").write_text(SCRIPT)
    settings = [
        f"{name}={value}" for name, value in ({"OFFSET": 50, "HANG": -1, "ROUND": 60} | variables).items()
    ]
    command = [sys.executable, "-m", "fthsdp", "launch", "--replicas", "2", "--tries", "2", "--", "train.py"]
    subprocess.run(["env", *settings, *command], cwd=folder, check=True, timeout=200)
    return folder / "run"


def verdict(folder):
    result = CliRunner().invoke(main, ["check", "--json", str(folder)])
    found = json.loads(result.stdout)
    assert result.exit_code == (not found["ok"])
    return found


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return launched(tmp_path_factory.mktemp("finished"))


def without_last(kinds):
    def damage(path):
        entries = list(LogReader(path, alone=True))
        for kind in kinds:
            del entries[max(i for i, entry in enumerate(entries) if entry[0] == kind)]
        write(path, entries)

    return damage


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "damage", "where", "text"),
    [
        ("launcher.log", lambda path: path.unlink(), "failures", "launcher.log is missing"),
        ("1-0-0.log", lambda path: path.unlink(), "failures", "1.1 rank 0 has no journal"),
        ("0-0-0.log", without_last(["applied"]), "failures", "a state that its journal never reaches"),
        ("0-0-0.log", without_last(["applied", "over"]), "caveats", "ends before the job does"),
        ("launcher.log", without_last(["exit"]), "caveats", "has no end in the launcher's journal"),
    ],
)
def test_what_is_missing_from_the_journals_is_named(finished, tmp_path, name, damage, where, text):
    whole = verdict(finished)
    assert whole["ok"] and not whole["caveats"]
    shutil.copytree(finished, tmp_path / "run")
    damage(tmp_path / "run" / "journals" / name)
    assert any(text in line for line in verdict(tmp_path / "run")[where])


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """An audited job of two runs, in which replica 0 has saved last."""
    folder = tmp_path_factory.mktemp("stored")
    with tarfile.open(Path(__file__).parents[2] / "stored/stored-ba86b44e.tar.xz") as archive:
        archive.extractall(folder, [each for each in archive if "/phases/" in each.name], filter="data")
    return folder / "phases"


@pytest.mark.parametrize("kind", ["start", "resources", "parts", "shard"])
def test_one_entry_that_is_missing_within_a_journal_is_named(stored, tmp_path, kind):
    shutil.copytree(stored, tmp_path / "run")
    without_last([kind])(tmp_path / "run/journals/0-0-1.log")
    (failure,) = verdict(tmp_path / "run")["failures"]
    assert failure.startswith("incomplete: 0.2 rank 0") and f"'{kind}'" in failure
    printed = CliRunner().invoke(main, ["check", str(tmp_path / "run")]).output
    assert "unknown: the log has gaps" in printed and "held" not in printed
    assert printed.startswith("FAILED: incomplete")


def test_the_outcome_comes_first_and_what_was_not_tested_last(stored):
    first, *middle, last = CliRunner().invoke(main, ["check", str(stored)]).output.splitlines()
    assert first.startswith("PASSED") and not any("Not tested" in line for line in middle)
    assert last.startswith("Not tested: ") and "recovery of a failed replica" in last


@pytest.mark.parametrize(
    ("content", "status", "text"),
    [
        ('{"format": 2, "check": []}', 2, "rehearsal.json: format 2 is newer than 1"),
        ('{"format": 1, "check": [1]}', 2, "rehearsal.json cannot be read"),
        ('{"format": 1, "ch', 2, "rehearsal.json cannot be read"),
        ('{"check": null}', 0, "held"),
    ],
)
def test_the_summary_of_a_dry_run_is_read_only_in_a_known_format(stored, tmp_path, content, status, text):
    shutil.copytree(stored, tmp_path / "run")
    (tmp_path / "run/rehearsal.json").write_text(content)
    result = CliRunner().invoke(main, ["check", str(tmp_path / "run")])
    assert result.exit_code == status and text in result.output


def test_a_store_whose_log_is_empty_accuses_nobody(stored, tmp_path):
    shutil.copytree(stored, tmp_path / "run")
    (tmp_path / "run/store/store.wal").write_bytes(b"")
    found = verdict(tmp_path / "run")
    assert not any(each["violated"] for each in found["invariants"].values())
    assert found["unjudged_rounds"] and "no round can be judged" in found["failures"][0]


def test_journal_that_is_cut_anywhere_or_shared_has_no_hole(stored):
    logs = read_logs(stored)
    entries = sorted((entry for journal in logs.ranks for entry in journal), key=lambda entry: entry[1])
    logs.launcher = []  # no life has ended well
    for end in range(len(entries) + 1):
        logs.ranks = [entries[:end]]
        assert not find_gaps(logs, [0]).missing
    logs.ranks = [[entry for entry in entries if entry[0] != "shard"]]
    assert "'shard' of a listed checkpoint" in find_gaps(logs, [0]).caveats[0]


@pytest.mark.slow
def test_shards_that_overlap_violate_exactly_once(tmp_path):
    found = verdict(launched(tmp_path, OFFSET=7))
    assert [line.partition(":")[0] for line in found["failures"]] == ["exactly_once"]


@pytest.mark.slow
@pytest.mark.real_time
def test_a_hang_that_the_job_survives_counts_as_a_fault(tmp_path):
    found = verdict(launched(tmp_path, HANG=5, ROUND=3))
    assert found["ok"] and "starts hung (1.1)" in "".join(found["caveats"]), found


def overlap_of(*shards):
    overlap = Overlap()
    for number, batches in enumerate(zip(*shards, strict=True)):
        overlap.add(
            ["samples", 0.0, 0, 1, 0, [[shard, number, 0, [one]] for shard, one in enumerate(batches)]]
        )
    return overlap


def test_duplicates_in_the_data_are_no_proof_of_an_overlap():
    overlap = overlap_of([n % 10 for n in range(40)], [n % 15 for n in range(40)])
    assert not overlap.is_proven and "duplicates in the data would explain" in overlap.caveats()[0]


def test_an_overlap_is_found_among_more_samples_than_are_kept():
    overlap = overlap_of(range(KEPT), range(KEPT - 100, 2 * KEPT - 100))
    assert overlap.is_proven and "1 in 2 samples" in overlap.caveats()[0]


def merged_peak_bytes(steps, rank_clock):
    def heads():
        yield ["register", 0.0, 0, 1]
        for n in range(steps):
            closed = {"outcome": "committed", "round": n - 1, "lineage_after": str(n)}
            yield ["head", 1.0 + n, n, 1, n, "running", [0, 1], closed, {"contributors": [[0, 1]]}, None]

    scratch = Scratch()
    journal = scratch.spool(["computed", 1.5 + n, 0, 1, 0, n] for n in range(steps))
    one = frozenset("a")
    logs = Logs(scratch.spool(heads()), [journal], [], [], one, frozenset(rank_clock), one, scratch)
    tracemalloc.start()
    try:
        assert sum(1 for _ in merge(logs).entries) == 2 * steps + 1
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("rank_clock", ["a", "b"])
@pytest.mark.slow
def test_merging_a_longer_job_takes_no_more_memory(rank_clock):
    # tracemalloc also counts what the threads of earlier tests allocate meanwhile.
    longer = min(merged_peak_bytes(8000, rank_clock) for _ in range(3))
    assert longer < merged_peak_bytes(500, rank_clock) + 50_000
