"""Tests the order in which a driver reports buckets while a retry reuses a running backward pass."""

from types import SimpleNamespace

from ftruntime.driver import Driver, Settings
from ftruntime.protocol.events import BucketReady
from ftruntime.protocol.task import Part, Task
from ftruntime.stores import Where
from ftruntime.wire import Endpoint
from tests.ftruntime.stores.served import TOKEN

from .cluster import CONFIG
from .toy import Toy


def launch(driver, round, reuse):
    task = Task(Part.CONTRIBUTE, members=2, index=0)
    plan = SimpleNamespace(round=round, base=SimpleNamespace(step=0), bucket_order=())
    driver.rounds.launch(SimpleNamespace(plan=plan, task=task, reuse=reuse, kept=0))


def test_a_bucket_that_becomes_ready_just_as_a_retry_starts_is_reported_in_order():
    """Seen with a replica that was killed in the middle of the others' backward."""
    driver = Driver(Settings(CONFIG, 0, 0, 0, Where((Endpoint("127.0.0.1", 1),)), TOKEN, "lo"), Toy(0))
    heard = []
    driver.handle = heard.append
    launch(driver, 1, reuse=False)
    work = driver.worker.next()
    work.ready(0)
    driver.loop.turn()
    driver.loop.call(lambda: launch(driver, 2, reuse=True))
    work.ready(1)
    driver.loop.turn()
    driver.links.close()
    assert heard == [BucketReady(1, 0), BucketReady(2, 0), BucketReady(2, 1)]
