"""Tests ``fthsdp fuzz --simulator``, and the replay of its files."""

import json

import pytest
from click.testing import CliRunner

from emulator.simulator.client import Simulator
from emulator.simulator.history import Finding, Outcome, dumps
from fthsdp.cli import main

from .jobs import fault, job

HISTORY = dumps(job(fault("crash", rank=[0, 0])))


def fuzz(*words):
    return CliRunner().invoke(main, ["fuzz", *map(str, words)])


@pytest.mark.slow
def test_a_campaign_reports_the_same_with_any_number_of_jobs(tmp_path):
    runs = [fuzz("--simulator", "--schedules", 3, "--jobs", n, "--json", "--out", tmp_path) for n in (1, 2)]
    one, two = (json.loads(run.stdout) | {"wall_seconds": 0} for run in runs)
    assert one == two and one["schedules"] == 3 and one["faults_by_kind"] and not runs[0].exit_code


def test_ctrl_c_keeps_the_failures_so_far_and_their_files_replay(tmp_path, monkeypatch):
    outcomes = [Outcome((Finding("stall", "at step 3"),))]

    def run(self, history):
        if not outcomes:
            raise KeyboardInterrupt
        return outcomes.pop()

    with monkeypatch.context() as patch:
        patch.setattr(Simulator, "run", run)
        result = fuzz("--simulator", "--out", tmp_path)
    case = tmp_path / "failures" / "000000" / "case.json"
    assert result.exit_code == 130 and f"stall: at step 3\n  fthsdp fuzz --replay {case}" in result.stderr
    assert fuzz("--replay", case).stdout.endswith("no finding\n")


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ('"format": 5', '"format": 6', "format 6"),
        ('"habits": []', '"habits": ["dropout"]', 'needs "script": "trainer"'),
        ('"settings": {}', '"settings": {"ftar": {"sums": "nccl"}}', "write ring or ftar"),
        ('"crash"', '"nan_gradient"', "nan_gradient is not simulated here"),
        ("[0, 0]", "[3, 0]", "launches[0].faults[0]"),
        ('"until": 8', '"until": 8, "ranks": 64', "<= 4"),
        ('"until": 8', '"until": 8, "way": "alone"', 'needs "script": "trainer"'),
        ('"settings": {}', '"settings": {"chain_limt": 4}', "chain_limt"),
        ('"settings": {}', '"settings": {"timeouts": {"store": 1}}', "timeouts.store is not judged"),
    ],
)
def test_a_bad_history_is_refused_in_one_line(tmp_path, old, new, line):
    (tmp_path / "case.json").write_text(HISTORY.replace(old, new))
    result = fuzz("--replay", tmp_path / "case.json")
    assert (result.exit_code, result.stderr.count("\n")) == (2, 1) and line in result.stderr
