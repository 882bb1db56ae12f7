"""Keeps the tests apart, and notes this host's hardware for the report."""

import os
from collections.abc import Generator, Iterator
from unittest import mock

import pytest

from conformance._shipped import machine
from ftruntime.compat.torch_version import require_torch
from ftruntime.protocol.errors import ConfigError


def pytest_pycollect_makemodule() -> None:
    """End the run with one line on an old torch, before each file's import fails."""
    try:
        require_torch("pytest --pyargs conformance")
    except ConfigError as error:
        pytest.exit(str(error), 2)


@pytest.fixture(autouse=True)
def own_variables() -> Iterator[None]:
    """A back end sets UCX's variables for its device, and the next one would take them for the user's."""
    with mock.patch.dict(os.environ):
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Tell the ``Recorder``, which may be in another process, what the test covers and where."""
    report = yield
    subject = item.cls.__doc__.partition("\n")[0].removesuffix(".")
    vars(report).update(conformance_subject=subject, conformance_hardware=machine.hardware())
    return report
