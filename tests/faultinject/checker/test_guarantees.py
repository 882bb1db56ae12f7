"""The three guarantees rest on what the ranks were fed, on replicas that trained again, and on the store."""

import tarfile
from pathlib import Path

import pytest

from faultinject.checker import check
from faultinject.checker.fed import RankSamples, mismatch
from faultinject.checker.guarantees import Evidence, guarantees
from faultinject.checker.reader import LogReader
from faultinject.journals import heads
from faultinject.journals.verdict import judge
from ftruntime.protocol.store import Cas
from tests.event_logs import write

from .log_builder import good_log
from .test_time import _slow_return

PLANNED = [[0, 8, 4], [1, 0, 2]]
FIRST = RankSamples(0, [[0, 8, 2], [1, 0, 2]])


@pytest.mark.parametrize(
    ("others", "is_complete", "found"),
    [
        ([(1, [[0, 10, 2]])], True, ""),
        ([(1, [[0, 10, 2]]), FIRST], True, ""),
        ([], False, ""),
        ([FIRST], True, "no rank was fed"),
        ([(1, [[0, 9, 3]])], False, "more than once, to rank 0 and 1"),
        ([(1, [[0, 10, 3]])], True, "outside the plan, to rank 1"),
        ([(0, [[0, 10, 2]])], True, "were fed different samples"),
    ],
)
def test_the_samples_of_a_replicas_ranks_must_tile_its_plan(others, is_complete, found):
    fed = dict(enumerate(RankSamples(*each) for each in [FIRST, *others]))
    said = mismatch(fed, PLANNED, is_complete)
    assert found in said and bool(found) == bool(said)


def with_fed(runs_of, is_stream=False):
    for entry in good_log():
        if entry[0] == "computed":
            yield ["fed", *entry[1:5], entry[4], runs_of(entry[4], entry[8]), is_stream]
        yield entry


def test_exactly_once_is_judged_on_the_fed_samples_also_of_reused_gradients():
    honest = check(with_fed(lambda position, ranges: [] if position else ranges))
    assert honest.ok and honest.evidence.fed_samples == honest.evidence.samples > 0
    assert [found["verdict"] for found in honest.guarantees().values()] == ["held"] * 3
    repeated = check(with_fed(lambda position, ranges: ranges))
    assert repeated.guarantees()["exactly-once data"]["verdict"] == "VIOLATED"
    streamed = check(with_fed(lambda position, ranges: [] if position else ranges, is_stream=True))
    assert streamed.ok and streamed.evidence.fed_samples == 0
    assert "rows they held was not checked" in streamed.guarantees()["exactly-once data"]["checked_on"]
    assert check(good_log()).evidence.fed_samples == 0


def test_samples_that_were_dealt_to_ranks_without_a_loader_do_not_count_as_fed():
    def one_and_the_rest(position, ranges):
        (stream, start, count), *others = ranges
        return {0: [[stream, start, 1]], 1: [[stream, start + 1, count - 1], *others]}.get(position, [])

    meta, *entries = with_fed(one_and_the_rest)
    result = check([[*meta[:2], meta[2] | {"loaders": [0]}], *entries])
    dealt, fed = result.evidence.samples, result.evidence.fed_samples
    assert result.ok and fed == dealt // meta[2]["samples_per_step"] < dealt
    checked_on = result.guarantees()["exactly-once data"]["checked_on"]
    assert checked_on.startswith(f"{dealt} samples, each assigned once") and f"their {fed}" in checked_on


def test_a_replica_that_only_copies_the_state_has_not_recovered():
    result = check(_slow_return(30, level_after=10))
    assert (result.evidence.recoveries, result.evidence.unreturned) == (0, [1])
    assert result.guarantees()["catch-up convergence"]["verdict"] == "not exercised"


SEEN = {"ranks": 4, "ranks_run": 4, "positions": 2, "model_positions": 2, "commits": 8, "samples": 64}
CLAIMS = ("all-or-nothing", "bitwise equal", "assigned once")


@pytest.mark.parametrize(("violated", "is_whole"), [(0, True), (1, True), (0, False)])
def test_only_a_guarantee_that_has_held_claims_that_all_was_right(violated, is_whole):
    counts = {
        name: {"checked": 9, "violated": violated} for name in ("agreement", "equality", "exactly_once")
    }
    found = guarantees(counts, Evidence(**SEEN, recoveries=2), is_whole)
    for claim, each in zip(CLAIMS, found.values(), strict=True):
        assert (claim in each["checked_on"]) == (each["verdict"] == "held") == (is_whole and not violated)


def test_an_unfinished_recovery_does_not_read_as_a_violation():
    counts = {"equality": {"checked": 9, "violated": 0}}
    found = guarantees(counts, Evidence(**SEEN, recoveries=8, unreturned=[1]))["catch-up convergence"]
    assert found["verdict"] == "held so far" and "ended before replica 1 had recovered" in found["checked_on"]


@pytest.fixture
def stored(tmp_path):
    with tarfile.open(Path(__file__).parents[2] / "stored/stored-ba86b44e.tar.xz") as archive:
        archive.extractall(tmp_path, [each for each in archive if "/phases/" in each.name], filter="data")
    assert judge(tmp_path / "phases").result.ok
    return tmp_path / "phases"


def test_a_commit_that_the_store_has_logged_twice_fails(stored, monkeypatch):
    logged = list(heads.history_of(stored / "store"))
    steps = [each.request.head.end.step if isinstance(each.request, Cas) else 0 for each in logged]
    at = steps.index(max(steps))
    monkeypatch.setattr(heads, "history_of", lambda folder: logged[: at + 1] + logged[at:])
    assert judge(stored).result.guarantees()["2PC consistency"]["verdict"] == "VIOLATED"


def test_a_commit_that_a_rank_has_logged_twice_fails(stored):
    journal = stored / "journals/0-0-1.log"
    entries = list(LogReader(journal, alone=True))
    at = max(at for at, entry in enumerate(entries) if entry[0] == "applied")
    write(journal, entries[: at + 2] + entries[at - 1 :])  # with its "parts" and "resources"
    assert judge(stored).result.guarantees()["2PC consistency"]["verdict"] == "VIOLATED"
