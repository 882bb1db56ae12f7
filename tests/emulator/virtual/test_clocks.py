"""The verdict on a job does not depend on the clocks of its machines, and violations stay visible."""

import copy
import json
import random
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from faultinject.checker.reader import LogReader
from faultinject.journals.merge import merge
from faultinject.journals.run_log import read_logs
from faultinject.vocabulary import Crash
from fthsdp.cli import main
from ftruntime.driver.journal import Journal
from ftruntime.log.clock_names import UNKNOWN, clock_name, recorded_clocks
from ftruntime.protocol.errors import ConfigError
from tests.event_logs import write

from .skewed import SITES, judged, skewed, split, violated
from .whole_job import run


@pytest.fixture(scope="module")
def log():
    """A kill and a catch-up, then the loss of all replicas and a rollback."""
    all_lost = [Crash(rank=(replica, 0), at=520.0) for replica in range(3)]
    ran = run([Crash(rank=(1, 1), at=130.0), *all_lost], steps=30, checkpoint_every=4)
    assert ran.result.ok and ran.result.lost_steps
    assert {entry[8] for entry in ran.of("installed")} == {"donors", "checkpoint"}
    return ran.entries


def find(logs, kind, number=3):
    """The journal of a rank that lives until the rollback, and the index of an entry in it."""
    journal = next(journal for journal in logs.ranks if journal[0][2:5] == [0, 1, 1])
    return journal, [i for i, entry in enumerate(journal) if entry[0] == kind][number]


@pytest.mark.parametrize("site", SITES)
def test_clock_offsets_and_drift_change_no_verdict(log, site):
    plain, caveats = judged(split(log), log[0][2])
    assert plain.ok and not caveats
    for seed in range(10):
        result, caveats = judged(skewed(split(log), site, seed), log[0][2])
        assert result.ok and "not judged" in caveats[0], (seed, result.failures)
        for name in ("agreement", "atomicity", "single_lineage", "equality", "exactly_once", "gradient"):
            assert result.invariants[name].checked == plain.invariants[name].checked


def plant(logs, draw):
    """Change, lose, repeat or reorder an entry."""
    journal, i = find(logs, "applied", draw.randrange(2, 12))
    computed = max(j for j in range(i) if journal[j][0] in ("computed", "reused"))
    match draw.randrange(5):
        case 0:
            journal[i][draw.choice([5, 8, 11, 13, 15])] += 1
        case 1:
            journal[i][draw.choice([7, 14])] = "never committed"
        case 2:
            del journal[draw.choice([i, computed])]
        case 3:
            journal.insert(i, list(journal[i]))
        case 4:
            journal.insert(i, journal.pop(computed))
            journal[i][1] = journal[i - 1][1]


@pytest.mark.slow
@pytest.mark.parametrize("site", SITES)
def test_planted_violations_are_found_by_the_same_invariants(log, site):
    for seed in range(15):
        plain, apart = split(log), split(log)
        for logs in (plain, apart):
            plant(logs, random.Random(seed))
        expected = violated(judged(plain, log[0][2])[0])
        assert expected and expected <= violated(judged(skewed(apart, site, seed), log[0][2])[0]), seed


@pytest.mark.parametrize("site", SITES)
def test_a_false_promise_for_a_rollback_is_found(log, site):
    logs = split(log)
    logs.heads = copy.deepcopy(logs.heads)
    next(e[9] for e in logs.heads if e[0] == "head" and e[9])["live"][0][3] = "never held"
    assert violated(judged(skewed(logs, site, 0), log[0][2])[0]) == {"durability"}


@pytest.mark.parametrize("clock", ["a", UNKNOWN])
def test_on_one_machine_an_update_just_before_its_commit_is_found(log, clock):
    logs = split(log)
    logs.store_clocks = logs.rank_clocks = logs.launcher_clocks = frozenset({clock})
    journal, i = find(logs, "applied")
    journal[i][1] = next(e[1] for e in logs.heads if e[0] == "head" and e[4] > journal[i][5]) - 1e-4
    assert "single_lineage" in violated(judged(logs, log[0][2])[0])


def delay(entries, after_s, by_s):
    for entry in entries:
        entry[1] += by_s * (entry[1] > after_s)


def stall(logs, by_s):
    """The store is late with a commit. Returns a journal, and the index of its update for that commit."""
    journal, i = find(logs, "applied", 8)
    commit_s = next(e[1] for e in logs.heads if e[0] == "head" and e[4] > journal[i][5])
    for entries in (*logs.ranks, logs.heads, logs.launcher, logs.noted):
        delay(entries, commit_s - 1e-6, by_s)
    return journal, i


def test_an_update_that_precedes_its_commit_under_every_clock_offset_is_found(log):
    logs = split(log)
    journal, i = stall(logs, 30.0)
    journal[i][1] -= 30.0
    result, caveats = judged(skewed(logs, "cluster", 0), log[0][2])
    assert not result.ok and f"0.1 rank 1: its 'applied' of round {journal[i][5]} came too" in caveats[1]


def test_a_stall_is_found_or_reported_as_not_judged(log):
    for site, found in (("cluster", True), ("etcd", False)):
        stall(logs := split(log), 10_000.0)
        result, caveats = judged(skewed(logs, site, 0), log[0][2])
        assert ("progress" in violated(result), "time limits" in caveats[0]) == (found, not found)


@pytest.mark.parametrize("unreachable", [False, True])
def test_only_a_rank_on_an_unreachable_node_may_outlive_its_exit(log, unreachable):
    logs = split(log)
    journal, i = find(logs, "computed", -1)
    ended = next(e for e in logs.launcher if e[0] == "exit" and e[2:4] == [0, 1])
    ended[4] += ": node a does not answer" * unreachable
    journal.append(["dropped", ended[1] + 30, *journal[i][2:5], journal[i][5] + 1])
    result, _ = judged(skewed(logs, "cluster", 0), log[0][2])
    assert violated(result) == (set() if unreachable else {"fencing"})


@pytest.mark.parametrize("jump_s", [-1e5, 1e5])
def test_the_store_may_move_to_another_machine_while_ranks_run(log, jump_s):
    logs = skewed(split(log), "cluster", 0)
    logs.store_clocks = logs.launcher_clocks = frozenset("ad")
    for entries in (logs.heads, logs.launcher, logs.noted):
        delay(entries, 400.0, jump_s)
    result, caveats = judged(logs, log[0][2])
    assert result.ok and "the store's clock changed" in caveats[0], result.failures


@pytest.mark.parametrize("site", SITES)
def test_journals_that_are_cut_anywhere_accuse_nobody(log, site):
    unjudged = 0
    for seed in range(4):
        logs, draw = skewed(split(log), site, seed), random.Random(seed)
        for journal in draw.sample(logs.ranks, 3):
            del journal[draw.randrange(len(journal)) :]
        result, _ = judged(logs, log[0][2])
        assert result.ok, (seed, [each.first for each in result.invariants.values()])
        unjudged += len(result.evidence.unjudged_rounds)
    assert unjudged


@pytest.mark.parametrize("kind", ["computed", "applied"])
def test_a_cut_journal_excuses_only_its_own_rank_in_the_rounds_that_it_lacks(log, kind):
    def cut():
        logs = split(log)
        journal, i = find(logs, "applied", -3)
        lost = [entry[5] for entry in journal[i + 1 :] if entry[0] == "applied"]
        del journal[i + 1 :]
        return logs, lost

    logs, lost = cut()
    result, _ = judged(logs, log[0][2])
    assert result.ok and result.evidence.unjudged_rounds == [tuple(lost)]
    for rank, round in ([0, 1, 1], lost[0] - 2), ([0, 1, 0], lost[0]), ([2, 1, 1], lost[0]):
        logs, _ = cut()
        for journal in logs.ranks:
            journal[:] = [entry for entry in journal if (entry[0], entry[2:6]) != (kind, [*rank, round])]
        assert violated(judged(logs, log[0][2])[0]), rank


def test_a_fault_noted_on_another_clock_is_refused(log):
    logs = skewed(split(log), "cluster", 0)
    logs.noted[-1][1] += 1e6
    with pytest.raises(ConfigError, match="outside the job"):
        merge(logs)


def test_a_journal_records_its_clock_and_marks_older_entries_as_unknown(tmp_path):
    (tmp_path / "launcher.log").touch()
    for name in ("launcher.log", "0-0-0.log", "0-0-0.log"):
        Journal(tmp_path / name).close()
    assert recorded_clocks(tmp_path, "launcher") == {UNKNOWN, clock_name()}
    assert recorded_clocks(tmp_path, "rank") == {clock_name()}


def test_journals_of_the_first_release_may_come_from_several_machines(tmp_path):
    with tarfile.open(Path(__file__).parents[2] / "stored/stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    folder = tmp_path / "job"
    count = len(list(merge(read_logs(folder)).entries))
    for number, path in enumerate(sorted(folder.glob("journals/?-*.log"))):
        write(path, [[kind, time + (-9) ** number, *fields] for kind, time, *fields in LogReader(path)])
    verdict = json.loads(CliRunner().invoke(main, ["check", "--json", str(folder)]).stdout)
    assert verdict["ok"] and verdict["caveats"][0].startswith("several clocks")
    assert len(list(merge(read_logs(folder)).entries)) == count
