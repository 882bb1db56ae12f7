"""What a user of the README's property test sees in pytest: progress, a short failure, and a prompt end."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from conformance.crashtest.judge import last_error
from conformance.crashtest.run import Run

ROOT = Path(__file__).parents[3]
LIFE = "int(__import__('os').environ['FTHSDP_LIFE'])"


def start(folder, *options, mistake=("", "")):
    shutil.copy(ROOT / "examples/property_test/test_faults.py", folder)
    script = (ROOT / "examples/property_test/train.py").read_text()
    assert mistake[0] in script
    (folder / "train.py").write_text(script.replace(*mistake))
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", "--color=no", "-k", "real", *options],
        cwd=folder,
        env=variables | {"STARTED_IN": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job ignores it
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, mistake, said",
    [
        ((), ("model(x) - x", "model(x[:, :3])"), "(train.py, line 19)"),
        (("-n", "1"), ("save_every=2", 'batch="steady"'), "(train.py, line 16)"),
        pytest.param((), (".mean())", f".mean() * (1 + {LIFE}))"), "replay: ", marks=pytest.mark.nightly),
    ],
    ids=["an error in torch", "a refusal under xdist", "a wrong recovery"],
)
def test_a_mistake_gives_a_short_failure_that_leads_to_it(tmp_path, options, mistake, said):
    output = start(tmp_path, *options, mistake=mistake).communicate()[0]
    print(output)
    during, _, failure = output.partition("= FAILURES =")
    assert "running the job" in during and said in failure and failure.count("\n") <= 40


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("-n", "1")], ids=["plain", "xdist"])
def test_each_job_shows_a_line_and_ctrl_c_leaves_no_process(tmp_path, options):
    with start(tmp_path, *options) as test:
        assert any("case 1: " in line for line in test.stdout)
        idle = len(psutil.Process(test.pid).children(recursive=True))
        while len(psutil.Process(test.pid).children(recursive=True)) < max(idle, 7):  # the next job starts
            with pytest.raises(subprocess.TimeoutExpired):
                test.wait(0.1)
        os.killpg(test.pid, signal.SIGINT)
        rest = test.stdout.read()
    assert test.returncode == pytest.ExitCode.INTERRUPTED and "case 2" not in rest, rest
    environments = (each.info["environ"] or {} for each in psutil.process_iter(["environ"]))
    assert not any(each.get("STARTED_IN") == str(tmp_path) for each in environments)


@pytest.mark.parametrize(
    "output, place",
    [
        ('  File "/a/train.py", line 3\n    x = (\nSyntaxError: it was never closed', "(train.py, line 3)"),
        (
            f'[rank0]:   File "train.py", line 3, in f\n[rank0]:   File "/a/model.py", line 7, in g\n'
            f'[rank0]:   File "{ROOT}/fthsdp/cli.py", line 1\n[rank0]:   File "{os.__file__}", line 2\n'
            "[rank0]: KeyError: 'x'",
            "'x' (model.py, line 7)",
        ),
        (f"ConfigError: {'long ' * 99}remedy (train.py, line 9)", "remedy (train.py, line 9)"),
        (f"KeyError: {'long ' * 999}(train.py, line 9)", "… (train.py, line 9)"),
        ('  File "train.py", line 3\nOSError: it was caught\nValueError: another', "another"),
    ],
    ids=["syntax", "libraries", "refusal", "long", "no traceback"],
)
def test_an_error_ends_with_the_scripts_innermost_line(tmp_path, output, place):
    run = Run(tmp_path, ())
    run.output.write_text(f"--- submission 1\n{output}\n")
    assert last_error(run).endswith(place)
