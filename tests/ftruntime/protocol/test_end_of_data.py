"""A job whose streams have ends is over with the commit that trains the last sample."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol.advance import advance
from ftruntime.protocol.head import Fate
from ftruntime.protocol.registry import register

from .builders import everyone, head_at, job, said


@pytest.mark.parametrize("until", [0, 100])
@pytest.mark.parametrize("left", [0, 1])
def test_the_last_sample_ends_the_job_and_a_restart_does_not_extend_it(left, until):
    *others, last = head_at(job(), 2).plan.result().ledger
    config = replace(job(), stream_ends=(*others, last + left))
    head, members = head_at(config, 2, until=until), everyone(config)
    head = advance(config, head, head.round, Fate.COMMITTED, members[0], said(leased=members)).head
    assert head.finished == (not left)
    assert register(config, head, 1, "restarted", until=100)[0].until == (100 if left else 3)
