"""Bad input of ``fthsdp crashtest``, and the scratch folder that keeps a job from the user's files."""

import subprocess
import sys

import pytest
from click.testing import CliRunner

from faultinject import ScheduleError, loads
from fthsdp.cli import main
from fthsdp.crashtest.checkpoints import Save
from fthsdp.crashtest.job import CrashTestJob
from fthsdp.crashtest.scratch import COPIED_BYTES, mirror, mirror_home, writable_folders
from fthsdp.crashtest.submission import import_libraries


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "no command is given"),
        (["--", "none.py"], "there is no script none.py"),
        (["--", "no-such-program"], "there is no program no-such-program"),
        (["--reference", "none.py", "--", "a.py"], "there is no script none.py"),
        (["--only", "crsh", "--", "a.py"], "crash"),
        (["--tolerance", "nan", "--", "a.py"], "--tolerance is nan"),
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


def test_scratch_folder_copies_small_files_and_links_the_rest(tmp_path):
    project = tmp_path / "user" / "project"
    (project / "data").mkdir(parents=True)
    (project / ".git").mkdir()
    (project / "data" / "small").write_text("small")
    (project / "data" / "large").write_bytes(bytes(COPIED_BYTES + 1))
    (project.parent / "beside").write_text("beside")
    work = tmp_path / "scratch" / "project"
    mirror(project, work)
    assert {path.name for path in work.rglob("*") if path.is_symlink()} == {".git", "large"}
    assert (work / "data" / "small").read_text() == "small" and (work / "../beside").read_text() == "beside"


def test_link_to_a_file_of_the_users_is_no_checkpoint_to_damage(tmp_path):
    (run := tmp_path / "run").mkdir()
    (tmp_path / "precious").write_text("mine, and larger")
    (run / "previous.pt").symlink_to(tmp_path / "precious")
    (run / "new.pt").write_text("new")
    assert Save([run / "previous.pt", run / "new.pt"], ("", 0), 1).files(run) == [run / "new.pt"]


def test_cache_that_contains_the_project_is_not_writable(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    assert str(tmp_path) in writable_folders(tmp_path / "run", tmp_path.parent / "elsewhere")
    assert str(tmp_path) not in writable_folders(tmp_path / "run", tmp_path / "project")


def test_cache_that_a_variable_names_is_created_for_the_job(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "not" / "yet"))
    mirror_home(tmp_path / "run")
    assert (tmp_path / "not" / "yet").is_dir()


def test_package_of_a_tested_module_is_not_run_outside_the_sandbox(tmp_path):
    (tmp_path / "theirs").mkdir()
    (tmp_path / "theirs" / "__init__.py").write_text("open('log', 'w').close()")
    import_libraries(str(tmp_path), ("-m", "theirs.train"))
    assert not (tmp_path / "log").exists()


def test_absolute_paths_into_the_users_folder_lead_into_the_scratch_folder(tmp_path):
    job = CrashTestJob(("true", f"--out={tmp_path}/out", f"{tmp_path}-other"), folder=tmp_path)
    assert job.relocated(job.command, tmp_path / "w") == [
        "true",
        f"--out={tmp_path}/w/out",
        f"{tmp_path}-other",
    ]


def test_kernel_keeps_a_confined_shell_from_changing_other_files(tmp_path):
    (tmp_path / "scratch").mkdir()
    (tmp_path / "precious").write_text("mine")
    program = (
        "import os, sys; from fthsdp.crashtest.scratch import confine; confine(['scratch']) or sys.exit(77); "
        "os.system('echo x > precious; rm precious; echo x > scratch/new')"
    )
    if subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=False).returncode == 77:
        pytest.skip("this kernel has no Landlock")
    assert (tmp_path / "precious").read_text() == "mine" and (tmp_path / "scratch" / "new").exists()
