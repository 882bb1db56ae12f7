"""Mutants: the table fits the sources, one is caught and one survives, and bad input is one line."""

import importlib
import json
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from emulator.fuzz.run import judge
from faultinject.fuzz import Case
from tests.tools.mutants import command
from tests.tools.mutants.child import Hunted, hunt
from tests.tools.mutants.explored import caught_by_exploring
from tests.tools.mutants.killing_cases import killing_cases
from tests.tools.mutants.page import page, survivors
from tests.tools.mutants.table import Edit, Mutant, StaleMutant, bent_sources, mutants


def run(*args):
    return CliRunner().invoke(command.hunt_all, [str(a) for a in args])


@pytest.mark.parametrize(
    "file",
    [
        "table.toml",
        "runtime.toml",
        "scale.toml",
        "simulator.toml",
        "simulator_blind.toml",
        "guarantees_blind.toml",
    ],
)
def test_every_mutant_fits_the_sources_and_can_be_compiled(file):
    table = mutants(file)
    assert len(table) >= {
        "scale.toml": 12,
        "simulator.toml": 20,
        "simulator_blind.toml": 18,
        "guarantees_blind.toml": 23,
    }.get(file, 30) and len({mutant.name for mutant in table}) == len(table)
    for mutant in table:
        assert mutant.rule and mutant.edit
        for module, source in bent_sources(mutant).items():
            compile(source, module, "exec")


@pytest.mark.parametrize("take, times", [("this is nowhere", 0), ("import", 9)])
def test_a_mutant_whose_source_snippet_is_gone_is_refused(take, times, monkeypatch):
    stale = Mutant("stale", "3.2", "", (Edit("ftruntime/protocol/blame.py", take, ""),))
    with pytest.raises(
        StaleMutant, match=f"stale: ftruntime/protocol/blame.py has '{take}' .+ times, not once"
    ):
        bent_sources(stale)
    monkeypatch.setattr(command, "mutants", lambda: (stale,))
    result = run()
    assert result.exit_code == 2 and result.stderr.count("\n") == 1 and "fix the table" in result.stderr


def test_a_mutant_is_refused_in_a_process_that_has_loaded_the_protocol():
    importlib.import_module("ftruntime.protocol.recovery")
    with pytest.raises(AssertionError, match="imported already"):
        hunt("cursors-of-the-head", 0, 1, 0)


@pytest.mark.slow
def test_a_short_hunt_catches_one_mutant_and_misses_another():
    only = ("--only", "one-stream-for-two", "--only", "rebuilt-without-all")
    result = run(*only, "--schedules", 4, "--states", 0, "--json")
    assert result.exit_code == 1, result.output
    found = json.loads(result.stdout)
    assert found["caught"] == 1 and found["survived"] == ["rebuilt-without-all"]
    caught = {row["name"]: row for row in found["mutants"]}[
        "one-stream-for-two"
    ]  # almost any case catches it
    assert 1 <= caught.pop("schedules") <= 4 and caught.pop("caught_by")
    assert caught == {
        "name": "one-stream-for-two",
        "by_killing_case": False,
        "states": 0,
        "regressions": 0,
        "failed": 0,
        "counted": 0,
    }
    assert "1 of 2 survived: rebuilt-without-all" in result.stderr


@pytest.mark.slow
@pytest.mark.nightly
def test_the_shipped_protocol_passes_the_explorations_that_judge_the_mutants():
    states, violation, number = caught_by_exploring(command.STATES)
    assert not violation, f"job {number}: {violation}"
    assert states > command.STATES


@pytest.mark.slow
def test_exploration_catches_a_mutant_that_no_schedule_catches():
    result = run("--only", "promises-on-reading", "--schedules", 1, "--json")
    assert result.exit_code == 0, result.output
    (row,) = json.loads(result.stdout)["mutants"]
    assert row["schedules"] == 1 and row["states"] > 0
    assert row["caught_by"][0].startswith("explored: ") and "as_of" in row["caught_by"][0]


@pytest.mark.slow
def test_a_mutant_that_prevents_the_explorations_start_counts_as_caught():
    result = run("--only", "nobody-is-presumed", "--schedules", 1, "--states", 300, "--json")
    assert result.exit_code == 0, result.output
    (row,) = json.loads(result.stdout)["mutants"]
    assert row["caught_by"] == ["explored: the job does not come to where the exploration starts"]


@pytest.mark.slow
def test_explorations_that_also_fail_without_a_mutant_catch_none(monkeypatch):
    answers = {300: (1, "it breaks")}  # by the states that are asked for: what another process can be sent
    monkeypatch.setattr("tests.tools.mutants.explored.caught_by_exploring", answers.get)
    result = run("--only", "nobody-is-presumed", "--schedules", 1, "--states", 300, "-q")
    assert result.exit_code == 2 and result.stdout == ""
    assert "explorations fail without any mutant (it breaks): fix that first" in result.stderr


@pytest.mark.slow
def test_the_command_exits_with_0_when_all_mutants_are_caught():
    result = run("--only", "rollback-off-the-record", "--only", "cursors-of-the-head", "--jobs", 2)
    assert result.exit_code == 0, result.output
    assert "exactly_once" in result.stdout and "SURVIVED" not in result.output


@pytest.mark.parametrize(
    "args, told",
    [
        (["--schedules", "-1"], "--schedules -1 does not fit"),
        (["--states", "-1"], "--states -1 does not fit"),
        (["--jobs", "0"], "--jobs 0 does not fit"),
        (["--seed", "-1"], "--seed -1 does not fit"),
        (["--only", "nothing"], "no mutant 'nothing'; there are: "),
    ],
)
def test_bad_input_gives_a_one_line_error(args, told):
    result = run(*args)
    assert result.exit_code == 2 and told in result.stderr and result.stderr.count("\n") == 1


def test_a_mutant_is_plain_data():
    assert msgspec.json.decode(msgspec.json.encode(mutants()), type=tuple[Mutant, ...]) == mutants()


def test_a_doubly_guarded_mutant_is_distinguished_from_a_survivor():
    both, one, other = (
        Mutant(n, "3.2", "r", (), t) for n, t in (("both", ""), ("one", "both"), ("other", ""))
    )
    caught = [Hunted("both", 3, ("agreement",)), Hunted("one", 9), Hunted("other", 9)]
    assert survivors([both, one, other], caught) == ["other"]
    assert survivors([both, one], [Hunted("both", 9), Hunted("one", 9)]) == ["both", "one"]
    said = page({m.name: m for m in (both, one, other)}, caught, "python -m tests.tools.mutants")
    assert "1 of 3 are caught; 1 are guarded twice" in said and "| **survived** |" in said


def test_every_doubly_guarded_mutant_names_an_existing_partner():
    names = {mutant.name for mutant in mutants()}
    assert {mutant.together for mutant in mutants()} - {""} <= names


@pytest.mark.slow
def test_a_case_that_also_fails_without_a_mutant_catches_none(monkeypatch):
    monkeypatch.setattr(command, "labels_of", sorted)  # it returns the case's keys, and can be pickled
    result = run("--only", "one-stream-for-two", "--schedules", 17, "--states", 0, "-q")
    assert result.exit_code == 2 and "a drawn case fails without any mutant" in result.stderr


def test_a_page_that_cannot_be_written_is_refused_before_the_hunt(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "_hunt_each", None)  # whoever begins fails
    result = run("--only", "cursors-of-the-head", "--markdown", tmp_path / "no" / "page.md")
    assert result.exit_code == 2 and result.stderr.count("\n") == 1
    assert f"there is no folder {tmp_path / 'no'}; make it" in result.stderr


@pytest.mark.slow
def test_a_witness_catches_its_mutant_without_any_drawn_case():
    result = run("--only", "grows-while-nobody-trains", "--schedules", 0, "--states", 0, "--json")
    (row,) = json.loads(result.stdout)["mutants"]
    assert (result.exit_code, row["by_killing_case"], row["caught_by"]) == (0, True, ["shrinking"])


@pytest.mark.slow
def test_without_schedules_witnesses_decide_and_a_doubly_guarded_mutant_needs_no_search():
    names = ("promises-while-it-installs", "successor-is-not-noticed", "fenced-and-goes-on")
    result = run(*(word for name in names for word in ("--only", name)), "--json")
    rows = json.loads(result.stdout)["mutants"]
    assert result.exit_code == 0 and [row["by_killing_case"] for row in rows] == [True, False, True]
    assert [(row["schedules"], row["states"], row["regressions"]) for row in rows] == [
        (0, 0, 1),
        (0, 0, 0),
        (0, 0, 0),
    ]


def test_every_mutant_has_a_witness_or_is_guarded_twice():
    stored = killing_cases()
    assert [m.name for m in mutants() if m.name not in stored and m.together not in stored] == []


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_every_witness_still_catches_its_mutant_as_the_page_says():
    """A change of timing can lead a killing case past its situation, and nothing else would notice."""
    result = run("--json", "--quiet")
    found = json.loads(result.stdout)
    assert {row["name"] for row in found["mutants"] if row["by_killing_case"]} == killing_cases().keys()
    assert (result.exit_code, found["survived"]) == (0, [])
    shown = (Path(__file__).parents[3] / "benchmarks/suites/mutants.md").read_text(encoding="utf-8")
    assert f"\n{found['caught']} of {len(mutants())} are caught" in shown


@pytest.mark.slow
def test_every_witness_belongs_to_a_mutant_and_passes_without_it():
    assert set(killing_cases()) <= {mutant.name for mutant in mutants()}
    cases = {json.dumps(each.case): name for name, each in killing_cases().items() if each.case}
    assert [name for case, name in cases.items() if judge(msgspec.json.decode(case, type=Case)).labels] == []
