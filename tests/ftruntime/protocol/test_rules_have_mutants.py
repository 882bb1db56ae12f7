"""Every rule with an id in protocol/README.md has a mutant that breaks it, or a reason why it has none."""

import re
from pathlib import Path

from tests.tools.mutants.table import mutants
from tests.tools.regressions import files, read

ROOT = Path(__file__).resolve().parents[3]

# Rule -> mutants of table.toml, or of tests/ftruntime/protocol/regressions/mutants.toml.
MUTANTS = {
    "R1": ("gradients-kept-over-an-apply", "contributes-from-any-base"),
    "R2": ("cursors-of-the-head",),
    "R3": ("retry-takes-the-new-round", "settled-is-a-refusal"),
    "R4": (
        "record-before-it-is-true",
        "promises-on-reading",
        "promises-on-reading-a-recovery",
    ),
    "R5": (
        "successor-is-not-noticed",
        "fenced-and-goes-on",
        "late-process-registers",
    ),
    "R6": ("a-repeat-fences-itself",),
    "R10": (
        "rollback-to-what-was-cut",
        "highest-step-is-the-base",
        "refuses-in-silence",
    ),
    "R7": ("no-catch-up-below-min",),
    "R11": (
        "undecided-are-not-waited-for",
        "presumption-and-promises-gone",
        "promises-while-it-installs",
    ),
    "R13": (
        "words-are-not-heeded",
        "an-old-store-goes-on",
        "a-lost-head-is-not-suspended",
        "founds-a-job-twice",
        "cas-by-number-alone",
        "cas-without-compare",
        "reads-undo-the-watch",
        "rebuilt-without-all",
        "rebuilt-from-any-word",
    ),
    "R14": (
        "yes-without-acknowledgement",
        "applied-and-not-served",
        "zeros-acknowledge-at-once",
    ),
    "R9": (
        "grows-without-waiting",
        "grows-while-nobody-trains",
        "catcher-grows-at-once",
    ),
    "R12": ("unreadable-counts-as-lost", "rollback-in-silence"),
    "R20": ("contributes-without-proof", "any-result-agrees"),
    "R15": ("timeout-decides",),
    "R16": ("gives-up-without-a-seal",),
    "R17": ("frozen-too-late", "copies-when-asked"),
    "R18": (
        "installed-before-staged",
        "held-round-across-a-gap",
        "a-gap-is-overlooked",
    ),
}

# Rule -> why no mutant of the protocol breaks it.
WITHOUT = {
    "R8": "an operator's leave: without the rule a round fails and is tried again",
    "R19": "campaigns do not end jobs so; test_explore.py breaks it both ways",
}


def test_every_rule_has_a_mutant_or_a_reason():
    rules = re.findall(r"\((R\d+)\)", (ROOT / "ftruntime/protocol/README.md").read_text(encoding="utf-8"))
    assert set(rules) == MUTANTS.keys() | WITHOUT.keys()


def test_the_rules_name_only_existing_mutants():
    known = {mutant.name for mutant in mutants()} | {read(path).mutant for path in files()}
    assert {name for names in MUTANTS.values() for name in names} <= known
