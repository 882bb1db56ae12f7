"""The progress of a validation on standard error."""

import io
from types import SimpleNamespace

import pytest

from emulator.forecast import terminal


@pytest.mark.parametrize("tty", [False, True])
@pytest.mark.parametrize("total, quiet, times", [(100_000, False, 1), (100_000, True, 0), (1000, False, 0)])
def test_a_validation_of_hours_says_once_how_to_shorten_it(monkeypatch, tty, total, quiet, times):
    time, stream = SimpleNamespace(monotonic=lambda: second), io.StringIO()
    stream.isatty = lambda: tty
    monkeypatch.setattr("emulator.virtual.runs.progress.time", time)
    second = 0
    with terminal.ProgressBar(total, quiet, stream) as bar:
        for second in range(60):
            bar.update(second)
    assert stream.getvalue().count("This takes long") == times
