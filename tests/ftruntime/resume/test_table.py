"""The manual's table is the one that decides, and a search finds each of its safeguards missing."""

import re
from pathlib import Path

import pytest

from ftruntime.resume import table
from ftruntime.resume.experiment import digest
from ftruntime.resume.in_folder import changed_options, is_edit_of_end, may_mend_export, raises_end
from ftruntime.resume.table import Action, Case, Change, State, rule
from tests.ftruntime.resume.starts import stand_in
from tests.ftruntime.resume.starts.search import search

ALIVE, INTERRUPTED, STOPPED, FINISHED = State
CONTINUE, TEST, _, BEGIN, REFUSE = Action
EDITED = Change.SOURCE
# By the row's number: words of its second column, and cases with their actions.
ROWS = {
    1: ("never takes", {Case(ALIVE, is_given=True): BEGIN, Case(ALIVE, is_restart=True): REFUSE}),
    2: ("continues", {Case(FINISHED, EDITED, "default", is_given=True, trains=False): CONTINUE}),
    3: ("continues", {Case(INTERRUPTED): CONTINUE, Case(FINISHED, folder="default", trains=False): CONTINUE}),
    4: (
        "exactly one job",
        {
            Case(INTERRUPTED, Change.COMMAND, is_restart=True): CONTINUE,
            Case(INTERRUPTED, Change.COMMAND, "default", is_restart=True): CONTINUE,
            Case(INTERRUPTED, Change.COMMAND, is_restart=True, is_only=False): REFUSE,
        },
    ),
    5: (
        "is refused",
        {
            Case(FINISHED, Change.COMMAND, "named", is_restart=True, trains=False): REFUSE,
            Case(FINISHED, EDITED, "default", trains=False, repeats=True): CONTINUE,
        },
    ),
    6: (
        "continues",
        {Case(INTERRUPTED, EDITED, "named"): CONTINUE, Case(FINISHED, EDITED, "named"): CONTINUE},
    ),
    7: (
        "is refused",
        {
            Case(INTERRUPTED, Change.COMMAND, "default", extends=True): REFUSE,
            Case(FINISHED, Change.COMMAND, "default"): REFUSE,
            Case(FINISHED, Change.COMMAND, "default", extends=True): CONTINUE,
        },
    ),
    8: (
        "begins a new job",
        {
            Case(FINISHED, has_name=True): BEGIN,
            Case(STOPPED): BEGIN,
            Case(INTERRUPTED, EDITED): BEGIN,
            Case(INTERRUPTED, Change.SEED): REFUSE,
        },
    ),
    9: (
        "only on a fact",
        {
            Case(FINISHED, is_restart=True, has_name=True): CONTINUE,
            Case(FINISHED, is_restart=True, has_step=True): TEST,
            Case(FINISHED, is_restart=True): BEGIN,
            Case(FINISHED, is_restart=True, has_twin=True): REFUSE,
            Case(FINISHED, Change.COMMAND, is_restart=True, has_name=True): BEGIN,
        },
    ),
    10: (
        "continues",
        {
            Case(STOPPED, is_restart=True): CONTINUE,
            Case(STOPPED, is_restart=True, has_step=True): TEST,
            Case(INTERRUPTED, EDITED, is_restart=True): REFUSE,
            Case(INTERRUPTED, EDITED, is_restart=True, has_name=True): CONTINUE,
            Case(INTERRUPTED, Change.SETTINGS, is_restart=True, has_name=True): REFUSE,
        },
    ),
}


def test_each_row_of_the_manual_is_decided_as_it_says():
    manual = (Path(__file__).parents[3] / "docs/checkpoints.md").read_text()
    shown = {
        int(number): does for number, does in re.findall(r"^\| (\d+) \|.*\|(.*)\|$", manual, re.MULTILINE)
    }
    assert list(shown) == list(ROWS)
    for number, (words, cases) in ROWS.items():
        assert words in shown[number] and {case: rule(case) for case in cases} == cases, number


@pytest.mark.parametrize(
    ("old", "new", "raises"),
    [
        ("--steps 4", "--steps 8", True),
        ("", "--max-steps=9", True),
        ("trainer.num_train_epochs=1", "trainer.num_train_epochs=2", True),
        ("4", "8", True),
        ("--steps 8", "--steps 4", False),
        ("--seed 1", "--seed 2", False),
        ("--warmup-steps 1", "--warmup-steps 2", False),
    ],
)
def test_an_option_raises_the_end_if_it_has_its_name_or_its_value(old, new, raises):
    ((option, values),) = changed_options(new, old).items()
    assert raises_end(option, *values, ends=[8]) == raises


@pytest.mark.parametrize(
    ("edited", "is_end"), [(b"4, 8, 0.1", True), (b"8, 8, 0.1", True), (b"4, 8, 0.2", False)]
)
def test_an_edit_of_the_end_changes_no_other_number(edited, is_end):
    assert is_edit_of_end(edited, digest(b"4, 4, 0.1"), 4, 8) == is_end


@pytest.mark.parametrize(
    ("old", "new", "variable", "mends"),
    [
        ("--to a/m.pt", "--to b/m.pt", "", True),
        ("--out missing", "--out there", "", True),
        ("--push-to-hub", "", "", True),
        ("", "", "OUTPUT_DIR", True),
        ("", "", "DROPOUT", False),
        ("--drop-out 0.1", "--drop-out 0.2", "", False),
        ("--out a --loss l1", "--out b --loss l2", "", False),
        ("--config one.json", "--config two.json", "", False),
    ],
)
def test_a_mended_export_changes_only_paths_and_what_is_named_after_it(old, new, variable, mends):
    found = {f"the variable {variable}" if variable else "the arguments": Change.COMMAND}
    assert may_mend_export(found, changed_options(new, old), new.split()) == mends


@pytest.mark.slow
def test_no_story_breaks_a_promise():
    found_before = [139, 1161, 1306, 6164, 10180, 10651, 102330, 203598, 204479, 301571]
    counts, findings = search(stand_in, [*range(60), *found_before])
    assert not findings and min(counts["continued"], counts["refusals"], counts["named"]) > 5


# What 0.11 did in each of these cases, and the first seed whose story shows it.
PLANTED = {
    "the default folder is a named one": (
        lambda case: case.folder == "default" and case.trains,
        CONTINUE,
        24,
    ),
    "a finished job is exported": (lambda case: case.folder and not case.trains, CONTINUE, 0),
    "a new pod begins anew": (lambda case: not (case.folder or case.is_restart), BEGIN, 6),
    "a date begins anew": (lambda case: not case.folder and Change.COMMAND in case.changes, BEGIN, 179),
    "no step is repeated": (lambda case: rule(case) is TEST, CONTINUE, 70),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED)
def test_the_search_finds_a_planted_rule(name, monkeypatch):
    applies, action, seed = PLANTED[name]
    for module in ("alone", "choice", "in_folder"):
        monkeypatch.setattr(
            f"ftruntime.resume.{module}.rule", lambda case: action if applies(case) else table.rule(case)
        )
    assert search(stand_in, [seed])[1]
