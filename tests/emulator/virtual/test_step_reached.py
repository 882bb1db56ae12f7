"""Steps that are repeated after a rollback bring a run no closer to its end."""

import json

from click.testing import CliRunner

import faultinject
from faultinject.vocabulary import Crash
from fthsdp.cli import main


def test_a_run_that_stops_while_it_repeats_steps_is_not_complete(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    crashes = tuple(Crash(rank=(replica, 0), at=370.0) for replica in range(2))
    faultinject.dump(faultinject.Schedule(faults=crashes), tmp_path / "faults.json")
    (tmp_path / "job.toml").write_text("restart_seconds = 30")
    job = "--replicas 2 --ranks-per-replica 1 --steps 20 --faults faults.json --config job.toml"
    ran = CliRunner().invoke(main, f"emulate {job} --max-virtual-hours 0.2 --json -q")
    found = json.loads(ran.stdout)
    assert found["steps_committed"] >= 20 and not found["complete"]
    assert found["step_reached"] == found["steps_committed"] - found["rolled_back_steps"]
    assert f"stopped at step {found['step_reached']} of 20" in ran.stderr
