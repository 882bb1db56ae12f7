"""An error that comes back at the same place is given up; failures here and there never are."""

from __future__ import annotations

import pytest

from ftruntime.failure_record import VARIABLE, FailureRecord, take_failure, write_failure
from ftruntime.launch.rules.repeated_errors import RepeatedErrors


def record(step, sample, error="OSError: no such folder"):
    return FailureRecord(step, error.partition(":")[0], error, (1, sample))


@pytest.mark.parametrize(
    ("again", "place"), [((40, 9), "at step 40"), ((77, 8), "from sample 8 of stream 1")]
)
def test_a_replica_is_given_up_after_repeated_errors_at_one_step_or_the_same_samples(again, place):
    errors = RepeatedErrors(tries=2)
    assert not errors.failed(1, record(40, 8)) and not errors.failed(0, record(40, 8))
    assert not errors.failed(1, None)
    assert (
        errors.failed(1, record(*again))
        == f"given up after 2 lives that failed {place}: OSError: no such folder"
    )
    assert not errors.fatal


def test_the_same_error_at_different_steps_never_gives_a_replica_up():
    errors = RepeatedErrors(tries=2)
    assert not any(errors.failed(1, record(n, n, "RuntimeError: ECC error")) for n in range(5000))


@pytest.mark.parametrize("tries", [0, 5])
def test_a_sample_that_two_replicas_cannot_read_ends_the_job(tries):
    errors = RepeatedErrors(tries)
    for replica, sample in ((1, 24), (1, 24), (2, 25)):
        assert not errors.failed(replica, record(3, sample, f"SampleError: sample {sample} is truncated"))
    errors.failed(0, record(9, 24, "SampleError: sample 24 is truncated"))
    assert ("sample 24 is truncated" in errors.fatal) == bool(tries)


def test_start_up_failures_count_only_if_consecutive():
    errors = RepeatedErrors(tries=2)
    broken = FailureRecord(0, "OSError", "OSError: no network card")
    assert not any(errors.failed(1, each) for each in (broken, None, broken))
    assert (
        errors.failed(1, broken) == "given up after 2 lives that failed at step 0: OSError: no network card"
    )


def test_a_record_is_read_once_and_a_damaged_one_counts_as_none(tmp_path, monkeypatch):
    path = tmp_path / "failure.json"
    monkeypatch.setenv(VARIABLE, str(path))
    write_failure(record(3, 7))
    assert take_failure(path) == record(3, 7)
    assert take_failure(path) is None
    for content in (b'{"step": 3', b"[]", b'{"step": 3, "kind": "", "message": "", "format": 2}', b"\xff"):
        path.write_bytes(content)
        assert take_failure(path) is None
