"""Tests when the driver hands gradients on to an all-reduce."""

from types import SimpleNamespace

from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.device.gradients import GradientCallbacks, Gradients
from ftruntime.driver.worker import Worker
from ftruntime.protocol.task import Part, Task


def test_a_bucket_reaches_the_all_reduce_only_after_the_journal_has_seen_it():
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
    listed = []
    callbacks = GradientCallbacks(lambda work, buckets: listed.append(len(work.events)))
    gradients.launch(SimpleNamespace(round=1), Task(Part.CONTRIBUTE, 1), False, 0, callbacks)
    work = state.worker.next()
    work.ready(1)
    work.ready(0)
    assert listed == [0] and len(work.events) == 2
