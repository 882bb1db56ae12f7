"""Ordinary jobs print only true warnings while they are healthy, and a restarted rank imports little."""

import re
import shutil

import pytest

from tests.processes import Processes
from tests.timeouts import unless_starved

from .jobs import ARGUMENTS, HERE, NAMES, OFFLINE, RANKS, STEPS, rows_by_step

pytestmark = pytest.mark.real_time  # a starved job rightly reports its waits
HEALTHY_STEPS = 18  # the early checks of a script end with step 16
COUNTS_IMPORTS = """
import atexit, os, pathlib, sys
report, preloaded = pathlib.Path("imports-{FTHSDP_LIFE}-{RANK}".format_map(os.environ)), set(sys.modules)
atexit.register(lambda: report.write_text(" ".join(sys.modules.keys() - preloaded)))
"""
WARNINGS = {"multimodal": ["the Sharded data cannot seek"]}
# Of several thousand. Inductor loads its back ends when it compiles, and Hugging Face loads TensorBoard.
MOST_IMPORTS = {"pretraining": 150, "finetuning": 200, "multimodal": 50, "experts": 75}


@pytest.mark.parametrize("name", NAMES)
def test_the_warnings_of_a_healthy_job_and_the_imports_of_its_restart(name, tmp_path):
    script = shutil.copytree(HERE / name, tmp_path / name) / "converted.py"
    script.write_text(COUNTS_IMPORTS + script.read_text())
    steps = ARGUMENTS[name].replace(str(STEPS), str(HEALTHY_STEPS + 2))
    # The shims that let torchtitan run on CPUs must be imported before it.
    shims = {"FTHSDP_PRELOAD": "benchmarks"} if name == "experts" else {}
    (hold := tmp_path / f"hold-{HEALTHY_STEPS}").touch()
    (tmp_path / "rows").touch()
    with Processes(tmp_path, WITNESS=str(tmp_path), **OFFLINE, **shims) as job:
        job.patience_s = 900.0
        job.fthsdp("launch", "--replicas", 1, "--ranks", RANKS, "--", script, steps)
        job.runs_until(lambda: HEALTHY_STEPS - 1 in rows_by_step(tmp_path))
        healthy = job.output
        (tmp_path / "kill").touch()
        hold.unlink()
        assert job.statuses() == [0], job.diagnosis()

    imports = max(((tmp_path / f"imports-1-{rank}").read_text().split() for rank in range(RANKS)), key=len)
    print(f"a restarted rank imports {len(imports)} modules")
    assert len(imports) <= MOST_IMPORTS[name], sorted(imports)
    assert "preload" not in healthy and "imports it itself" not in healthy, healthy
    with unless_starved():
        assert re.findall(r"(?:WARNING|ERROR) \[fthsdp.*?\] ([^,\n]*)", healthy) == WARNINGS.get(name, [])
