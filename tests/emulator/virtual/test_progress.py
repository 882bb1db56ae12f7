"""Tests the progress output of a running emulation."""

import io
from types import SimpleNamespace

import pytest

from emulator.virtual.runs.progress import LINE_SECONDS, Progress, one_line, states


class Terminal(io.StringIO):
    def isatty(self):
        return True


def _run(**values):
    known = {
        "now": 3_725.0,
        "step_reached": 50,
        "rounds": 55,
        "messages": 9,
        "faults_injected": [1, 2],
        "replica_states": ["up", "up", "catching up", "restarting", "down"],
        "effective_training_time": 0.8125,
    }
    return SimpleNamespace(**{**known, **values})


def test_a_progress_line_has_all_its_fields():
    line = one_line(_run(), 200, 30.0)
    assert line == (
        "step 50 of 200 (about 0:01:30 left) | virtual time 1:02:05 | "
        "replicas 2 up, 1 catching up, 1 restarting, 1 down | faults so far 2 | goodput 81.2%"
    )


@pytest.mark.parametrize("done", [0, 200])
def test_no_remaining_time_is_shown_before_the_first_step_or_after_the_last(done):
    assert "left" not in one_line(_run(step_reached=done), 200, 30.0)


def test_the_state_summary_always_counts_up_replicas_and_others_only_if_present():
    assert states(["up"] * 12) == "12 up"
    assert states(["down"]) == "0 up, 1 down"
    assert states(["up", "zombie"]) == "1 up, 1 zombie"


def test_progress_lines_are_rate_limited(monkeypatch):
    now, out = [0.0], io.StringIO()
    monkeypatch.setattr("emulator.virtual.runs.progress.time", SimpleNamespace(monotonic=lambda: now[0]))
    lines = Progress(200, stream=out)
    for _ in range(40):
        lines.update(_run())
        now[0] += 0.25 * LINE_SECONDS
    assert len(out.getvalue().splitlines()) == 9
    lines.checking(1, 4)
    assert out.getvalue().splitlines()[-1] == "checking the event log: 25% of 4 entries"


def test_the_building_phase_is_reported_at_once():
    out = io.StringIO()
    Progress(200, stream=out).building(98_304)
    assert out.getvalue() == "building 98,304 ranks\n"


def test_a_terminal_sees_a_live_view_with_all_the_numbers():
    out = Terminal()
    with Progress(200, stream=out) as told:
        told.building(768)
        told.update(_run())
        told.checking(1, 2)
    text = out.getvalue()
    for words in ("768 ranks", "50 of 200", "1:02:05", "2 up, 1 catching up", "81.2%", "50% of 2 entries"):
        assert words in text, words


def test_a_quiet_display_shows_nothing():
    out = Terminal()
    with Progress(1, quiet=True, stream=out) as told:
        told.building(1)
        told.update(_run())
        told.checking(0, 0)
    assert out.getvalue() == ""


def test_no_progress_is_written_to_standard_output(capsys):
    with Progress(200) as told:
        told.building(1)
    captured = capsys.readouterr()
    assert captured.out == "" and "building 1 ranks" in captured.err
