"""The schedules that broke drafts of the protocol (design 3.8): harmless now, fatal without a safeguard."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.mutants.table import bent_sources
from tests.tools.regressions import files, read, replay

from .rules import MUTANTS, OWN

ROOT = Path(__file__).resolve().parents[4]
FILES = files()


def named(path):
    return path.stem


def test_the_museum_has_every_numbered_schedule():
    assert [read(path).number for path in FILES] == list(range(1, len(FILES) + 1))
    assert len(FILES) >= 29


@pytest.mark.parametrize("path", FILES, ids=named)
def test_every_exhibit_says_how_it_is_replayed(path):
    schedule = read(path)
    assert path.stem.startswith(f"{schedule.number:02}_")
    assert schedule.replay == f"python -m pytest tests/ftruntime/protocol/regressions -k {path.stem}"


@pytest.mark.parametrize("path", FILES, ids=named)
def test_each_museum_schedule_ends_without_a_violation(path):
    assert replay(read(path)) == []


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES, ids=named)
def test_removing_a_safeguard_breaks_its_schedule_and_no_job_without_faults(path):
    command = [sys.executable, "-m", "tests.ftruntime.protocol.regressions.rules", path]
    found = json.loads(subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)
    assert read(path).violation in found["disturbed"]
    assert found["undisturbed"] == []


def test_every_schedule_has_a_mutant_that_fits_the_sources_and_none_is_left_over():
    used = {read(path).mutant for path in FILES}
    assert {mutant.name for mutant in OWN} <= used
    assert all(bent_sources(MUTANTS[name]) for name in used)


@pytest.mark.parametrize("path", FILES, ids=named)
def test_the_museum_guide_lists_each_schedule(path):
    guide = (ROOT / "tests/tools/regressions/README.md").read_text(encoding="utf-8")
    assert path.name in guide


def test_the_guides_table_of_reported_failures_names_existing_schedules():
    guide = (ROOT / "tests/tools/regressions/README.md").read_text(encoding="utf-8")
    table = guide.rpartition("\n|---|---|\n")[2].partition("\n\n")[0]
    rows = [row.strip("| ").split(" | ") for row in table.splitlines()]
    assert rows
    numbers = {str(read(path).number) for path in FILES}
    numbers |= {path.name[:3] for path in (ROOT / "tests/tools/emulator_regressions").glob("*.json")}
    names = {path.stem for path in (ROOT / "tests/ftruntime/protocol/scenarios").glob("*.txt")}
    for reported, by in rows:
        found = by.split(", ")
        missing = [each for each in found if each not in numbers and each.strip("`") not in names]
        assert found and not missing, f"{reported}: there is no {missing}"
