"""Every rule that docs/design.md marks (!) has a mutant that breaks it: of the table, or of the museum.

A rule is named by the words that stand before its mark. What has neither says why.
"""

from __future__ import annotations

import re
from pathlib import Path

from fthsdp.selftest.museum import files, read
from fthsdp.selftest.mutants.table import mutants

ROOT = Path(__file__).resolve().parents[2]

# Words before the mark -> mutants of table.toml, or of tests/museum/mutants.toml.
MUTANTS = {
    "Equal lineage means equal bits": ("gradients-kept-over-an-apply", "contributes-from-any-base"),
    "cursors that belong to the state": ("cursors-of-the-head",),
    "A CAS that is retried keeps its round": ("retry-takes-the-new-round", "settled-is-a-refusal"),
    "never what it expects": (
        "record-before-it-is-true",
        "promises-on-reading",
        "promises-on-reading-a-recovery",
    ),
    "a process that sees a later one exits": (
        "successor-is-not-noticed",
        "fenced-and-goes-on",
        "late-process-registers",
    ),
    "returns the same incarnation": ("a-repeat-fences-itself",),
    "however high its step": (
        "rollback-to-what-was-cut",
        "highest-step-is-the-base",
        "refuses-in-silence",
    ),
    "the plan only lets replicas catch up": ("no-catch-up-below-min",),
    "with a promise of every member in between": (
        "undecided-are-not-waited-for",
        "presumption-and-promises-gone",
        "promises-while-it-installs",
    ),
    "newest head that any replica has seen": (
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
    "neighbour has acknowledged every chunk": (
        "yes-without-acknowledgement",
        "applied-and-not-served",
        "zeros-acknowledge-at-once",
    ),
    "trains without naming it": (
        "grows-without-waiting",
        "grows-while-nobody-trains",
        "catcher-grows-at-once",
    ),
    "even if nobody can read it": ("unreadable-counts-as-lost", "rollback-in-silence"),
    "computed what another replica has": ("contributes-without-proof", "any-result-agrees"),
    "Only the head decides": ("timeout-decides",),
    "gives up in two phases": ("gives-up-without-a-seal",),
    "which keep a frozen copy": ("frozen-too-late", "copies-when-asked"),
    "when all of its ranks have theirs": (
        "installed-before-staged",
        "held-round-across-a-gap",
        "a-gap-is-overlooked",
    ),
}

# Words before the mark -> why no mutant of the protocol breaks it.
WITHOUT = {
    "Rules marked": "says what the mark is",
    "behind the rules marked": "says it again",
    "so no round fails": "an operator's leave: without the rule a round fails and is tried again",
    "ended well with that state": "campaigns do not end jobs so; test_explore.py breaks it both ways",
}


def marks():
    """The words before each mark."""
    text = " ".join((ROOT / "docs/design.md").read_text(encoding="utf-8").split())
    ends = [found.start() for found in re.finditer(r"\(!\)", text)]
    return [text[max(0, end - 60) : end].strip() for end in ends]


def test_every_marked_rule_has_a_mutant_or_a_reason():
    for words in marks():
        named = [key for key in (*MUTANTS, *WITHOUT) if words.endswith(key)]
        assert len(named) == 1, f"{words!r} is named by {named}"


def test_the_mapping_names_only_existing_rules_and_mutants():
    ends = marks()
    for key in (*MUTANTS, *WITHOUT):
        assert any(words.endswith(key) for words in ends), f"{key!r}: no rule ends so"
    known = {mutant.name for mutant in mutants()} | {read(path).mutant for path in files()}
    assert {name for names in MUTANTS.values() for name in names} <= known
