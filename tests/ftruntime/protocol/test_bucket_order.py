"""A plan names one order of the buckets for all of its members."""

from msgspec.structs import replace

from ftruntime.protocol import events as e
from ftruntime.protocol._bucket_order import chosen_order, order_of
from ftruntime.protocol.head import mark
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import gone

from .healthy_job import HealthyJob


def test_plans_take_the_first_order_that_a_contributor_has_published():
    job = HealthyJob(3, min_replicas=3)
    job.queue += [(1, e.BucketsOrdered((1, 0, 2))), (2, e.BucketsOrdered((2, 1, 0)))]
    for _ in range(3):
        job.step()
    head = job.register.head
    assert head.plan.bucket_order == (1, 0, 2)
    assert [order_of(head.plan, buckets) for buckets in (2, 4)] == [[1, 0], [1, 0, 2, 3]]
    assert mark(head) != mark(replace(head, plan=replace(head.plan, bucket_order=())))


def test_members_that_have_seen_no_order_follow_another_members():
    stored = gone(MemberId(0, 1))
    proposing, new = (replace(stored, bucket_order=order) for order in ((1, 0), ()))
    assert chosen_order([new, stored, None, proposing]) == (1, 0)
    assert chosen_order([proposing]) == chosen_order([new, None]) == ()
