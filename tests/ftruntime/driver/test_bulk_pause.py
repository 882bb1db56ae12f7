"""When a donor pauses its work for a fetch, on a virtual clock."""

import pytest

from ftruntime.driver.handlers.bulk_pause import BulkPause
from ftruntime.wire import Loop


def timeline(compute_ms, commit_ms, serving=True):
    """For each step, whether each millisecond of its compute and its commit was paused."""
    loop, now_ms, paused = Loop(), 0, [False]
    loop.now = lambda: now_ms / 1000
    pause, steps = BulkPause(loop, paused.append, lambda: serving), []
    for compute in compute_ms:
        steps.append([])
        pause.launched()
        for ms in range(compute + commit_ms):
            if ms == compute:
                pause.computed()
            loop._fire()
            steps[-1].append(paused[-1])
            now_ms += 1
    loop.stop()
    loop.run()
    return steps


def test_a_pause_begins_before_the_expected_end_of_compute():
    step = timeline([100] * 3, commit_ms=6)[-1]
    assert not any(step[2:95]) and all(step[96:])


@pytest.mark.parametrize("compute_ms", [40, 100, 118, 500])
def test_the_commit_is_paused_when_a_step_takes_an_unexpected_time(compute_ms):
    assert all(timeline([100, 100, compute_ms], commit_ms=6)[-1][compute_ms:])


@pytest.mark.parametrize(("compute_ms", "commit_ms"), [(1, 10), (10, 10), (25, 30), (50, 1000)])
def test_a_fetch_keeps_about_two_thirds_of_the_time(compute_ms, commit_ms):
    paused = [ms for step in timeline([compute_ms] * 50, commit_ms) for ms in step]
    assert 0 < sum(paused) / len(paused) < 0.4


def test_a_step_that_ends_early_has_no_second_pause():
    assert not any(timeline([200, 100], commit_ms=150)[-1][125:])


def test_nothing_is_paused_without_a_fetch():
    assert not any(map(any, timeline([100] * 3, commit_ms=6, serving=False)))
