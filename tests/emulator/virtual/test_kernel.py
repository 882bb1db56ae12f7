"""The event kernel: order, generations, bounds."""

import gc
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emulator.virtual.engine.kernel import Kernel, KernelError, Lane, settled_heap


def _recorder(kernel, seen):
    def handler(event, now):
        assert now == kernel.now
        seen.append((now, event))

    return handler


def _pending(kernel):
    last = sum(len(events) for each in (kernel._ordered, kernel._far) for events in each.values())
    flat = sum(len(due) for each in (kernel._due, kernel._votes) for due in each.values())
    return last + flat // 2 + sum(lane.pending for lanes in kernel._awake for lane in lanes)


@given(st.lists(st.floats(0.0, 4.0).map(lambda t: round(t, 1)), max_size=50))
def test_events_run_by_time_then_by_order_of_scheduling(times):
    kernel, seen = Kernel(), []
    for number, time in enumerate(times):
        kernel.at(time, _recorder(kernel, seen), number)
    assert _pending(kernel) == len(times)
    kernel.run()
    assert seen == sorted((time, number) for number, time in enumerate(times))
    assert (kernel.events, _pending(kernel), kernel.next_time) == (len(times), 0, math.inf)


def test_an_event_scheduled_for_the_current_time_runs_after_the_existing_ones():
    kernel, seen = Kernel(), []
    record = _recorder(kernel, seen)

    def beget(event, now):
        record(event, now)
        kernel.at(now, record, event + "'")

    for event in "ab":
        kernel.at(1.0, beget, event)
    kernel.at(2.0, record, "c")
    kernel.run()
    assert seen == [(1.0, "a"), (1.0, "b"), (1.0, "a'"), (1.0, "b'"), (2.0, "c")]


def test_run_until_leaves_events_due_at_that_time_and_can_be_resumed():
    kernel, seen = Kernel(), []
    for time in (1.0, 2.0, 3.0):
        kernel.at(time, _recorder(kernel, seen), None)
    kernel.run(until=2.0)
    assert (kernel.now, kernel.events, _pending(kernel), kernel.next_time) == (1.0, 1, 2, 2.0)
    kernel.at(1.5, _recorder(kernel, seen), None)  # from outside, as a worker's window does
    kernel.run()
    assert [time for time, _ in seen] == [1.0, 1.5, 2.0, 3.0]


def test_a_run_can_be_cut_short_while_it_runs():
    kernel, seen = Kernel(), []
    kernel.at(1.0, lambda event, now: kernel.end_by(2.0), None)
    for time in (1.0, 1.5, 2.0):
        kernel.at(time, _recorder(kernel, seen), None)
    kernel.run(until=3.0)
    assert [time for time, _ in seen] == [1.0, 1.5], "strictly before, as until says"
    kernel.run()
    assert len(seen) == 3


def test_ordered_events_run_last_in_their_instant_sorted_by_key():
    kernel, seen = Kernel(), []
    record = _recorder(kernel, seen)
    for key in (3, 1, 2, 1):
        kernel.in_order(1.0, key, record, f"{key}, number {len(kernel._ordered)}")
    kernel.in_order(1.0, 1, record, "1, the last")
    kernel.at(1.0, record, "first")
    assert _pending(kernel) == 6
    kernel.run()
    assert [event[0] for _, event in seen] == ["f", "1", "1", "1", "2", "3"]
    assert seen[3][1] == "1, the last" and _pending(kernel) == 0


def test_lanes_run_ahead_of_remote_events_that_cannot_affect_them_yet():
    """What is due afar touches them ``horizon`` later; of one instant, it comes last and by key."""
    kernel, seen = Kernel(), []
    kernel.horizon = 1.0
    record, lane = _recorder(kernel, seen), Lane(kernel, 0)
    for time in (1.0, 2.9, 3.0):
        lane.at(time, record, f"lane at {time}")
    kernel.afar(2.0, (2,), record, "second")
    kernel.afar(2.0, (1,), record, "first")
    kernel.at(2.0, record, "near")
    kernel.afar(math.inf, (), record, "never")
    assert (_pending(kernel), kernel.next_time) == (6, 1.0)
    kernel.run(until=2.0)
    assert [event for _, event in seen] == ["lane at 1.0"], "what is near keeps lanes back"
    kernel.run()
    assert [event for _, event in seen[1:]] == ["near", "first", "second", "lane at 2.9", "lane at 3.0"]
    kernel.afar(4.0, (), record, "afar")
    for time in (4.5, 5.0):
        lane.at(time, record, f"lane at {time}")
    lane.at(3.5, record, "lane at 3.5")
    kernel.run()
    assert [event for _, event in seen[6:]] == ["lane at 3.5", "lane at 4.5", "afar", "lane at 5.0"]


@pytest.mark.parametrize("time", [0.5, -1.0, math.nan])
def test_scheduling_in_the_past_is_refused_with_both_times(time):
    kernel = Kernel()
    kernel.at(1.0, lambda event, now: kernel.at(time, _recorder(kernel, []), None), None)
    with pytest.raises(KernelError, match=rf"{time!r} s.*1\.0 s"):
        kernel.run()


def test_an_event_at_infinity_is_not_pending():
    kernel = Kernel()
    kernel.at(math.inf, _recorder(kernel, []), None)
    assert _pending(kernel) == 0
    kernel.run()
    assert kernel.events == 0


def test_an_instant_that_never_ends_is_an_error():
    kernel = Kernel()

    def again(event, now):
        kernel.at(now, again, None)

    kernel.at(7.0, again, None)
    with pytest.raises(KernelError, match=r"7\.0 s never ends"):
        kernel.run()


def test_the_garbage_collector_is_restored_after_a_run():
    frozen = []
    gc.freeze()
    existing, before = [], gc.get_threshold()
    with settled_heap():
        assert gc.isenabled() and gc.get_threshold()[0] > 1000 * before[0]
        assert any(found is existing for found in gc.get_objects(generation=2))
    assert gc.get_threshold() == before
    assert not any(found is frozen for found in gc.get_objects())
