"""The README's snippets run as they stand. ``.ci/run`` runs its two installations, with the first job."""

import re
import shlex
import sys
import tomllib

import pytest

from tests.processes import FTHSDP, ROOT, Processes
from tests.readme import blocks, commands, job_differences

BUG = "fthsdp crashtest --cases 1 --seed 11 -- examples/resume_bug.py"
LAUNCH = "fthsdp launch --replicas 3 -- train.py"
PROPERTY_TEST = "pytest test_train.py"
AT_SCALE = "fthsdp run --mock-gpu h100:8 --replicas 3 --ranks 1024 --random-faults 2 -- examples/at_scale.py"
# The parts ``shipped`` and ``forecasts`` of .ci/full run these.
ELSEWHERE = ("pytest --pyargs conformance", "fthsdp validate examples/jobs/one-thousand.yaml")


def run(folder, command, status=0, patience_s=600):
    """Run ``command`` in a folder with the examples and the files that the README says to save."""
    (folder / "examples").symlink_to(ROOT / "examples")
    for name, text in zip(("train.py", "test_train.py"), blocks("python"), strict=True):
        if not (folder / name).exists():
            (folder / name).write_text(text)
    program, *words = shlex.split(command)
    with Processes(folder) as job:
        process = job.start(*(FTHSDP if program == "fthsdp" else [sys.executable, "-m", program]), *words)
        assert process.wait(patience_s) == status, job.output
        return job.output


def test_every_command_is_run_by_a_test_or_by_the_gate():
    own = [command for command in commands() if not re.match("python3? -m|pip install", command)]
    assert own[1:] == [BUG, PROPERTY_TEST, ELSEWHERE[0], AT_SCALE, ELSEWHERE[1], LAUNCH]
    assert (ROOT / ELSEWHERE[1].split()[-1]).exists()


def test_the_extras_exist_and_are_installed_before_their_commands():
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    installed = set()
    for command in commands():
        installed.update(*(names.split(",") for names in re.findall(r"'\.\[(.*)\]'", command)))
        assert {"conformance", "validate"}.intersection(command.split()) <= installed <= set(declared)


@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        ("Checking", "  15 s  progress: 2,048 ranks are starting\nChecking", False),
        ("PASSED in ", "PASSED in 1", False),
        ("held", "VIOLATED", True),
        ("bitwise equal", "compared bitwise", True),
        ("Not tested", "predicted step time: 1 s\nNot tested", True),
    ],
)
def test_the_sample_of_the_job_may_differ_only_by_timing(old, new, differs):
    sample = blocks("text")[0]
    assert old in sample and bool(job_differences(sample.replace(old, new))) == differs


@pytest.mark.slow
def test_the_bug_is_caught_and_shrunk_as_shown(tmp_path):
    output = run(tmp_path, BUG, status=1)
    parts = [re.escape(part) for part in blocks("text")[1].split("...\n")]
    assert re.search("(?:.*\n)*".join(parts), output), output


@pytest.mark.slow
def test_the_script_trains_under_the_launcher(tmp_path):
    assert "step 12 is saved" in run(tmp_path, LAUNCH)


@pytest.mark.slow
def test_the_property_test_passes_its_first_examples(tmp_path):
    (tmp_path / "test_train.py").write_text(blocks("python")[1].replace("max_examples=20", "max_examples=2"))
    assert re.search(r"2PC consistency +held", run(tmp_path, f"{PROPERTY_TEST} --hypothesis-seed=0"))


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("command", [PROPERTY_TEST, AT_SCALE])
def test_the_long_commands_pass_at_their_full_size(command, tmp_path):
    assert re.search(r"2PC consistency +held", run(tmp_path, command, patience_s=3000))
