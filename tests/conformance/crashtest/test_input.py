"""Bad input of ``fthsdp crashtest``."""

import pytest
from click.testing import CliRunner

from conformance.crashtest.checkpoints import Save
from conformance.crashtest.submission import import_libraries
from faultinject import ScheduleError, loads
from fthsdp.cli import main


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "no command is given"),
        (["--", "none.py"], "there is no script none.py"),
        (["--", "no-such-program"], "there is no program no-such-program"),
        (["--reference", "none.py", "--", "a.py"], "there is no script none.py"),
        (["--only", "crsh", "--", "a.py"], "crash"),
        (["--tolerance", "nan", "--", "a.py"], "'--tolerance': nan is no number"),
        (["--allow", "*", "--", "a.py"], "--allow would match everything"),
        (["--json", "a.py/report.json", "--", "a.py"], "name a file that can be written"),
        (["--resume", "'", "--", "a.py"], "cannot be split into words"),
        (["--faults", "[", "--", "a.py"], "not JSON"),
        (["--faults", "none.json", "--", "a.py"], "no such file"),
        (["--faults", '[{"kind": "job_killed", "at": 3}]', "--", "a.py"], "a crash test has no times"),
        (["--faults", '[{"kind": "corrupt_chunk", "at": 3}]', "--", "a.py"], "give it to fthsdp emulate"),
        (["--", "fthsdp", "launch", "--store", "127.0.0.1:1", "--", "a.py"], "--store reaches outside"),
        (["--", "fthsdp", "launch", "--replicas", "0", "--", "a.py"], "fthsdp launch: Invalid value"),
    ],
)
def test_bad_input_gets_one_line_before_anything_runs(tmp_path, monkeypatch, arguments, text):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.py").touch()
    result = CliRunner().invoke(main, ["crashtest", *arguments])
    assert result.exit_code == 2 and result.output.count("\n") == 1 and text in result.output


def test_emulator_sends_faults_of_a_whole_job_to_the_crash_test():
    with pytest.raises(ScheduleError, match="give it to fthsdp crashtest"):
        loads('{"schema": 1, "faults": [{"kind": "job_killed", "at": 3}]}')


def test_link_to_a_file_of_the_users_is_no_checkpoint_to_damage(tmp_path):
    (run := tmp_path / "run").mkdir()
    (tmp_path / "precious").write_text("mine, and larger")
    (run / "previous.pt").symlink_to(tmp_path / "precious")
    (run / "new.pt").write_text("new")
    assert Save([run / "previous.pt", run / "new.pt"], ("", 0), 1).files(run) == [run / "new.pt"]


def test_package_of_a_tested_module_is_not_run_outside_the_sandbox(tmp_path):
    (tmp_path / "theirs").mkdir()
    (tmp_path / "theirs" / "__init__.py").write_text("open('log', 'w').close()")
    import_libraries(str(tmp_path), ("-m", "theirs.train"), False)
    assert not (tmp_path / "log").exists()
