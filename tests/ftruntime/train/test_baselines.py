"""Which warm-ups overrule which, and which files count as written."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol.description import Differences
from ftruntime.protocol.proof import Result, packed_sketch
from ftruntime.train.admission.baselines import Baseline, Peer, WarmUp, overruled_by
from ftruntime.train.membership.written_files import outputs_among, was_written

UPGRADED = Differences(surroundings=["torch is 3 and was 2"])


def warm_up(*factors):
    """Two passes on a GPU, whose local gradients are multiplied by ``factors``."""

    def stage(factor):
        return Result(0, "state", (), True, None, packed_sketch([[factor, 2 * factor]]), True, tuned=True)

    return WarmUp([[stage(1), stage(factor), stage(1)] for factor in (factors * 2)[:2]])


def new(*factors, before=None):
    return Baseline(0, before and warm_up(before), warm_up(*factors))


def admitted(*factors, varies=False):
    return Baseline(0, warm_up(*factors), varies=varies)


CASES = {
    "rounding": (new(1.05, before=1), [admitted(1)], False),
    "30% off": (new(1.3, before=1), [admitted(1)], True),
    "zeros": (new(0, before=1), [admitted(1)], True),
    "the opposite sign": (new(-1, before=1), [admitted(1)], True),
    "a minority at the first start": (new(2), [new(1), new(1)], True),
    "the majority beside it": (new(1), [new(2), new(1)], False),
    "a host that does not repeat itself": (new(2, 3), [new(1)], True),
    "the healthy one beside it": (new(1), [new(2, 3)], False),
    "a rare random branch": (new(2, 1, before=1), [admitted(1)], False),
    "a seed for each replica": (new(1), [new(2), new(3)], False),
    "a seed for each process": (new(4, before=1), [admitted(2), admitted(3)], False),
    "a script that never repeats itself": (new(5, 6), [admitted(1, 2), admitted(1, 2)], False),
    "a change of the whole job": (new(2, before=1), [new(2, before=1)], False),
    "a change while the replica was away": (new(2, before=1), [admitted(2)], False),
    "a restart that reproduces its baseline": (admitted(1), [admitted(2), admitted(2)], False),
}


@pytest.mark.parametrize("case", CASES)
def test_a_warm_up_is_overruled_only_by_stronger_evidence(case):
    own, others, is_overruled = CASES[case]
    peers = [Peer(replica, baseline) for replica, baseline in enumerate(others)]
    assert (overruled_by(own, 9, peers, is_late=False) is not None) == is_overruled


@pytest.mark.parametrize(
    ("own", "theirs", "is_late", "losers"),
    [
        (new(2), new(1), False, [1]),
        (new(2), admitted(1), False, [0, 1]),
        (admitted(2), admitted(1), True, [0, 1]),
        (new(2), admitted(1, varies=True), True, []),
    ],
)
def test_of_two_replicas_with_different_libraries_the_senior_one_wins(own, theirs, is_late, losers):
    assert [me for me in (0, 1) if overruled_by(own, me, [Peer(1 - me, theirs, UPGRADED)], is_late)] == losers


def with_first_stage(sums, *factors):
    return WarmUp(
        [[replace(first, sketch=packed_sketch(sums)), *rest] for first, *rest in warm_up(*factors).passes]
    )


@pytest.mark.parametrize("peer", [admitted(2, varies=True), admitted(2, 3, varies=True)])
def test_a_wrong_optimizer_step_is_overruled_even_if_the_scripts_gradients_vary(peer):
    own = Baseline(0, warm_up(1), with_first_stage([[0, 0]], 0), varies=True)
    assert overruled_by(own, 1, [Peer(0, peer)], is_late=True) == Peer(0, peer)


def test_a_matmul_that_misses_the_cpus_breaks_a_tie_unless_all_miss_it():
    wrong = Baseline(0, None, with_first_stage([], 0))
    assert overruled_by(wrong, 0, [Peer(1, new(1))], False) and wrong.latest.mismatch(warm_up(1)).stage == 0
    assert not overruled_by(new(1), 1, [Peer(0, wrong)], False)
    assert not overruled_by(wrong, 1, [Peer(0, wrong)], False)


def test_a_file_is_an_output_once_a_process_writes_it_and_not_if_it_is_only_read(tmp_path, monkeypatch):
    monkeypatch.setattr("ftruntime.train.membership.written_files._written", set())  # other tests fill it
    files = written, renamed, read = [tmp_path / name for name in ("a.json", "b.json", "conf/a.json")]
    read.parent.mkdir()
    read.symlink_to(__file__)
    assert outputs_among(files, tmp_path / "markers") == []
    written.write_text(read.read_text())
    (tmp_path / "draft").touch()
    (tmp_path / "draft").replace(renamed)
    assert outputs_among(files, tmp_path / "markers") == [written, renamed]
    assert list(map(was_written, files)) == [True, True, False]
