"""Tests that writing a timeout as 20 or 20.0 gives the same job digest, also for jobs that 0.1.0 began."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol.config import JobConfig, Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.registry import genesis, register

SPELLINGS = [Timeouts(chunk=20), Timeouts(chunk=20.0), Timeouts(chunk=20.0, lease=90, linger=120)]
RELEASED = ["d747a3548e9c466e", "0fc9cd48687a2234", "ae8307f3f2ca7d71"]  # computed by 0.1.0


@pytest.mark.parametrize("stored", RELEASED)
def test_a_stored_job_resumes_with_any_spelling_of_its_timeouts_but_no_other_value(stored):
    head = replace(genesis(JobConfig()), job=stored)
    for timeouts in SPELLINGS:
        assert JobConfig(timeouts=timeouts).digest() == RELEASED[1]
        assert register(JobConfig(timeouts=timeouts), head, 0, "a")[1] == 1
    with pytest.raises(ConfigError, match="is configured as"):
        register(JobConfig(timeouts=Timeouts(chunk=20.5)), head, 0, "a")
