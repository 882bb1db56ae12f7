"""Tests when the driver hands gradients on to an all-reduce."""

from types import SimpleNamespace

from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.device.gradients import GradientCallbacks, Gradients
from ftruntime.driver.worker import Worker
from ftruntime.protocol.task import Part, Task


def launched(callbacks):
    loop = SimpleNamespace(call=lambda action: action())
    state = SimpleNamespace(
        memory=OnHost(),
        before_each_change=lambda callback: None,
        lineage="",
        step=0,
        trainee=SimpleNamespace(dtype="float32"),
        worker=Worker(),
    )
    gradients = Gradients(loop, state, None, (4, 4), check_finite=False, scaled=False, audit=True)
    gradients.launch(SimpleNamespace(round=1, bucket_order=()), Task(Part.CONTRIBUTE, 1), False, 0, callbacks)
    return gradients, state.worker.next()


def test_the_all_reduce_of_withdrawn_buckets_gets_no_further_one():
    heard = []
    callbacks = GradientCallbacks(lambda work, buckets: heard.extend(buckets), withdrawn=heard.append)
    gradients, work = launched(callbacks)
    running = work.events
    work.ready(0)
    work.withdraw()
    work.ready(0)
    work.ready(1)
    assert heard == [0, work, 0, 1] and len(running) == 1 and gradients.computed


def test_the_waits_for_an_all_reduce_are_added_up(monkeypatch):
    gradients, work = launched(GradientCallbacks(print))
    clock = SimpleNamespace(monotonic=iter([10, 12, 20, 23, 30]).__next__)
    monkeypatch.setattr("ftruntime.driver.device.gradients.time", clock)
    for _ in range(3):
        work.note_wait()
    assert [gradients.end_wait(), gradients.end_wait()] == [5, None]


def test_a_bucket_reaches_the_all_reduce_only_after_the_journal_has_seen_it():
    listed = []
    _, work = launched(GradientCallbacks(lambda work, buckets: listed.append(len(work.events))))
    work.ready(1)
    work.ready(0)
    assert listed == [0] and len(work.events) == 2


def test_a_retry_takes_the_ready_buckets_in_the_order_of_its_own_plan():
    heard = []
    callbacks = GradientCallbacks(lambda work, places: heard.extend(places))
    gradients, work = launched(callbacks)
    failed = work.events
    work.ready(1, "second")
    retry = SimpleNamespace(round=2, bucket_order=(1, 0))
    assert gradients.launch(retry, Task(Part.CONTRIBUTE, 1), True, 0, callbacks) and gradients.reported == 1
    work.ready(0, "first")
    assert (failed, work.events, heard) == ([], ["second", "first"], [1])
