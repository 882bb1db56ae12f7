"""Tests replicas that reach the store but not each other. The largest group that can communicate trains
on."""

import pytest

from faultinject.vocabulary import Partition

from .whole_job import run


@pytest.mark.slow
@pytest.mark.parametrize("group", [(0,), (0, 1, 2), (3, 4)], ids=str)
def test_the_larger_side_of_a_partition_trains_on_after_a_few_rounds(group):
    """One that was cut off alone once had its neighbours left out, one after the other, for ten minutes; two
    groups stood still until they could talk again."""
    rest = tuple(replica for replica in range(8) if replica not in group)
    cut = Partition(groups=(group, rest), at=45.0, duration=600.0)
    ran = run([cut], replicas=8, ranks_per_replica=1, steps=20)
    assert ran.result.failures == []
    plans = [head[8]["contributors"] for head in ran.of("head") if 200.0 < head[1] < 600.0]
    assert len(plans) > 10 and {tuple(replica for replica, _ in plan) for plan in plans} == {rest}
