"""Tests the check, before a run begins, that it may open enough file descriptors."""

import errno

import pytest

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.results.open_files import check_descriptors, needed, too_few

# Files that the first process and another had open without the gate, by the number of workers.
MEASURED = {2: (26, 15), 4: (34, 17), 8: (50, 21)}


@pytest.mark.parametrize("workers", MEASURED)
def test_the_estimate_of_descriptors_covers_the_measured_need(workers):
    settings = RunSettings(replicas=8, ranks_per_replica=8, workers=workers)
    first, other = MEASURED[workers]
    first += 4 + 2 * (workers - 1)  # the gate, and two for a client
    assert first <= needed(settings) <= first + 12
    assert other <= needed(settings, first=False) <= needed(settings)


def test_the_descriptor_check_leaves_no_file_open():
    settings = RunSettings(replicas=4, ranks_per_replica=2)
    assert [check_descriptors(settings) for _ in range(2_000)] == [""] * 2_000


@pytest.mark.parametrize(
    "error",
    [
        OSError(errno.EMFILE, "Too many open files"),
        RuntimeError("failed to bind. code: -24, name: EMFILE, message: too many open files"),
        RuntimeError("[enforce fail at listener.cc:63] false. accept: Too many open files"),
    ],
)
def test_every_form_of_a_too_many_open_files_error_gets_the_ulimit_advice(error):
    assert "raise it (ulimit -n 1024)" in too_few(error)


def test_other_os_errors_get_no_ulimit_advice():
    assert too_few(OSError(errno.ENOSPC, "No space left on device")) == ""
