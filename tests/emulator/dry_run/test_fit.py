"""How a dry run judges host memory, growth and errors after a shortened loop, from its ranks' reports."""

import dataclasses
import json
from pathlib import Path

import pytest

from emulator.dry_run._job_shares import completed
from emulator.dry_run.memory_fit import is_failure_of_short_run, judge
from emulator.dry_run.planning import FILE, read_planning
from emulator.dry_run.report import Blame, HostUse, Optimizing, Sizes, Usage
from emulator.dry_run.settings import MAX_PROCESSES, DryRunSettings, folded_ranks, script_ranks, unfolded
from emulator.gpu.models import GIB, MIB
from emulator.gpu.trend import rise
from faultinject import JobShape

FOLDED = DryRunSettings(("a.py",), "h100:8", None, 1, None, 0, 64, (0, 1, 8), (), Path())


def usage(rank=0, host_gib=1, host_growth=0, life=(0, 1), **fields):
    host = HostUse(str(rank // 8), rank % 8, host_gib * GIB, GIB, host_growth, *life)
    return Usage(str(rank), GIB, 79 * GIB, 0, 0, steps=3, host=host, **fields)


def fit_of(reports, **settings):
    return judge(dataclasses.replace(FOLDED, **settings), reports, failed=False, trained=True)


@pytest.mark.parametrize(
    ("first_gib", "others_gib", "settings", "needed_gib", "fits"),
    [
        (260, 260, {}, 2080, False),
        (260, 1, {}, 267, True),
        (260, 260, {"host_bytes": 4096 * GIB}, 2080, True),
        (30, 30, {"host_bytes": 128 * GIB}, 240, False),
        (130, 130, {"gpus": "a100-40gb:8"}, 1040, False),
    ],
)
def test_a_host_needs_what_all_its_ranks_do(first_gib, others_gib, settings, needed_gib, fits):
    fit = fit_of([usage(0, first_gib), usage(1, others_gib), usage(8, first_gib)], **settings)
    assert (fit.host.needed_bytes, fit.fits, bool(fit.problem)) == (needed_gib * GIB, fits, not fits)
    assert ("--host-memory-gib" in fit.host.need) == ("host_bytes" not in settings)


def test_a_restarted_rank_counts_once_and_a_trainer_keeps_two_copies_of_its_state():
    reports = [usage(0), usage(0), usage(1), Sizes(GIB, 50 * GIB, is_tracked=True)]
    assert fit_of(reports, replicas=3).host.needed_bytes == 8 * 101 * GIB


@pytest.mark.parametrize(("second_life", "needed_gib"), [((0.5, 2), 20), ((2, 3), 10)])
def test_programs_that_follow_each_other_do_not_add_up(second_life, needed_gib):
    fit = fit_of([usage(0, 10), usage(0, 10, life=second_life)], ranks=1, real_ranks=(0,))
    assert fit.host.needed_bytes == needed_gib * GIB


@pytest.mark.parametrize(
    ("fields", "fits"),
    [
        ({"growth_bytes": MIB}, False),
        ({"growth_bytes": MIB, "last_step": 100_000}, False),
        ({"growth_bytes": MIB, "last_step": 50_000}, True),
        ({"growth_bytes": MIB, "covered": ""}, True),  # it has run to its end
        ({"growth_bytes": 4}, True),
        ({"host_growth": MIB}, False),
        ({"host_growth": MIB, "last_step": 200_000}, True),
    ],
)
def test_growth_does_not_fit_if_the_job_lasts_until_the_memory_is_full(fields, fits):
    assert fit_of([usage(0, **{"covered": "three steps"} | fields)]).fits is fits


def test_growth_that_stops_or_starts_over_is_no_leak():
    assert rise(list(range(36))) == 1 and rise([step // 10 for step in range(36)]) > 0
    for kept in range(2, 25):
        assert not rise([min(step, kept) for step in range(1, 37)])
        assert not rise([step % kept for step in range(1, 37)])


def test_nothing_fits_whose_optimizer_has_not_stepped():
    assert fit_of([usage(), Optimizing(False)]).fits is None
    assert fit_of([usage(), Optimizing(False), Optimizing(True)]).fits and fit_of([usage()]).fits


@pytest.mark.parametrize(
    ("blames", "is_excused"),
    [
        ((Blame.SHORT_RUN, Blame.OTHER_RANK), True),
        ((Blame.SHORT_RUN, Blame.PROGRAM), False),
        ((None, Blame.OTHER_RANK), False),  # it waits for a rank that has ended well
        ((None, None), False),
    ],
)
def test_an_error_after_the_loop_is_excused_only_if_the_short_run_began_it(blames, is_excused):
    reports = [usage(rank, covered="three steps", blame=blame) for rank, blame in enumerate(blames)]
    assert is_failure_of_short_run(reports) is is_excused


@pytest.mark.parametrize(
    ("replicas", "ranks", "on_host", "real"),
    [(1, 64, 8, (0, 1, 8)), (1, 8, 8, (0, 1)), (1, 64, 1, (0, 1)), (1, 1, 8, (0,)), (100, 64, 8, (0,))],
)
def test_a_folded_job_has_a_second_rank_and_a_second_host(replicas, ranks, on_host, real):
    assert folded_ranks(JobShape(replicas=replicas, ranks_per_replica=ranks), on_host, (0,)) == real


def test_a_job_on_nodes_has_a_rank_that_is_not_the_first_of_its_host():
    shape = JobShape(replicas=2, ranks_per_replica=64)
    assert all(script_ranks(shape, 4, seed, on_host=8)[1] % 8 for seed in range(50))


@pytest.mark.parametrize("asking", [0, 1, 8])
def test_all_pipelines_are_unfolded_at_once_unless_they_are_too_many(asking):
    small = dataclasses.replace(FOLDED, replicas=2)
    assert unfolded(small, [range(asking, 64, 32)]).real_ranks == (0, 1, 8, 32, 33, 40)
    large = unfolded(dataclasses.replace(FOLDED, replicas=12, ranks=1024), [range(asking, 1024, 64)])
    assert large.real_ranks == tuple(range(0, 1024, 64)) and large.processes <= MAX_PROCESSES


@pytest.mark.parametrize(
    ("inner", "shares", "stages"), [(1, 64, 1), (2, 8, 4), (8, 8, 1), (8, 4, 2), (32, 2, 1)]
)
def test_the_shares_of_a_jobs_folded_ranks_follow_from_those_that_run(inner, shares, stages):
    true = [rank // inner % shares for rank in range(inner * shares * stages)]
    found = completed({rank: true[rank] for rank in (0, 1, 8, 63)}, len(true), shares)
    assert sorted(found) == sorted(true) and all(found[rank] == true[rank] for rank in (0, 1, 8, 63))


def test_the_figures_of_a_dry_run_in_format_1_open(tmp_path):
    sizes = dict.fromkeys(("memory_bytes", "peak_bytes", "state_bytes", "gradient_bytes"), 8)
    old = {"format": 1, "problem": "", "gpus_per_host": 8, "timeout_factor": 1.0, **sizes}
    (tmp_path / FILE).write_text(json.dumps(old))
    planning = read_planning(tmp_path)
    assert (planning.state_bytes, planning.model, planning.pauses) == (8, None, [])
