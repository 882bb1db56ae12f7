"""The installed pytest plugin leaves other projects alone, and loads the suites' plugin when it is needed."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from conformance.options import OPTIONS
from fthsdp import pytest_plugin

ROOT = Path(__file__).resolve().parents[2]
OWN_OPTIONS = """
def pytest_addoption(parser):
    parser.addoption("--backend", choices=["cpu", "cuda"])
    parser.addoption("--certified", type=int)
"""
SUITE = """
from conformance.suite import Conformance, needs

class TestMine(Conformance):
    CAPABILITIES = {"durable": "it forgets"}

    def test_g5_passes(self):
        pass

    @needs("durable")
    def test_g6_is_skipped(self):
        raise SystemError
"""


def run_pytest(folder, files, *arguments):
    """Run pytest in a new project, with the plugins that pyproject.toml installs."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    plugins = [f"-p{module}" for module in ("timeout", *project["entry-points"]["pytest11"].values())]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environment |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "--strict-markers", "-Werror", *plugins, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_the_summaries_of_both_fixtures_arrive_from_a_worker_of_xdist(tmp_path):
    test = """
import json

def test_it(crashtest, dry_run):
    crashtest.summary.append("a line of the crash test")
    for number, verdict in enumerate(["held", "held", "not exercised"]):
        check = {"guarantees": {"catch-up convergence": {"verdict": verdict}}}
        run = {"command": ["a.py"], "gpus": "h100", "check": check, "substituted": [{"part": "CUDA graphs"}]}
        (folder := dry_run._folder / f"{number}/job").mkdir(parents=True)
        (folder / "rehearsal.json").write_text(json.dumps(run))
"""
    output = run_pytest(tmp_path, {"test_it.py": test}, "-pxdist.plugin", "-n1")
    for text in ("a line of the crash test", "held (2 of 3 runs)", "Not tested: CUDA graphs"):
        assert output.count(text) == 1, output


def test_the_plugin_knows_every_option_of_the_suites():
    assert set(pytest_plugin.OPTIONS) == set(OPTIONS)
    assert set(pytest_plugin.OPTIONS_WITH_VALUE) == {name for name in OPTIONS if "metavar" in OPTIONS[name]}


@pytest.mark.slow
def test_a_project_keeps_its_own_packages_plugin_options_and_markers(tmp_path):
    files = {
        "conftest.py": 'pytest_plugins = ["conformance.plugin"]\n' + OWN_OPTIONS,
        "pytest.ini": "[pytest]\npythonpath = tests\nmarkers = needs: its own",
        "tests/conformance/plugin.py": "import pytest\n@pytest.fixture\ndef own(): return 7",
        "tests/conformance/suite.py": "class Conformance: pass",
        "tests/conformance/test_own.py": """
import sys, pytest
from conformance.suite import Conformance

@pytest.mark.needs("a GPU")
class TestOwn(Conformance):
    def test_own(self, own, pytestconfig):
        assert (own, pytestconfig.option.backend, pytestconfig.option.certified) == (7, "cpu", 3)
        assert not {"ftruntime", "torch", "hypothesis", "msgspec"} & set(sys.modules)
""",
    }
    for package in ("conformance", "emulator", "faultinject"):
        files[f"tests/{package}/__init__.py"] = ""
        files[f"tests/{package}/test_more.py"] = "def test_more(): pass"
    assert "4 passed" in run_pytest(tmp_path, files, "--backend", "cpu", "--certified=3")


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [[], ["-pconformance.plugin"], ["-pxdist.plugin", "-n1"]], ids=str)
def test_a_collected_suite_loads_its_plugin(tmp_path, arguments):
    printed = run_pytest(tmp_path, {"test_mine.py": SUITE}, *arguments)
    assert "1 passed, 1 skipped" in printed
    assert "exactly_once" in printed


@pytest.mark.slow
def test_a_project_can_use_its_own_options_beside_ours(tmp_path):
    files = {"tests/conftest.py": OWN_OPTIONS, "tests/test_mine.py": SUITE, "report/.keep": ""}
    run_pytest(tmp_path, files, "--conformance-report", "report", "--backend=cpu", "--certified=1")
    report = json.loads((tmp_path / "report/report.json").read_text())
    assert len(report["checks"]) == 2
    assert not report["certified"]
