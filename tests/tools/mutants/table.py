"""Reads the source edits of each mutant: ``table.toml`` for the protocol, and others for the runtime."""

from importlib import resources
from pathlib import Path

import msgspec

ROOT = Path(__file__).resolve().parents[3]  # contains the packages


class StaleMutant(Exception):
    """A mutant no longer matches the source. The message is one line."""


class Edit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Replace the only occurrence of ``take`` in ``file`` with ``put``."""

    file: str
    take: str
    put: str

    @property
    def module(self) -> str:
        return self.file.removesuffix(".py").replace("/", ".")


class Mutant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Describes a change to the code that breaks ``rule``, from ``section`` of protocol/README.md.

    If several safeguards enforce the rule, removing just one may be harmless. ``together`` then names the
    mutant that removes them all. ``job`` has the options of ``fthsdp run`` for a size at which it shows.
    """

    name: str
    section: str
    rule: str
    edit: tuple[Edit, ...]
    together: str = ""
    job: str = ""


class _Table(msgspec.Struct, frozen=True):
    mutant: tuple[Mutant, ...]


def mutants(table: str = "table.toml") -> tuple[Mutant, ...]:
    """Return all mutants that the file ``table`` defines, in its order."""
    text = resources.files(__package__).joinpath(table).read_bytes()
    return msgspec.toml.decode(text, type=_Table).mutant


def source_of(edit: Edit) -> str:
    """Return the unmodified source of the file that ``edit`` changes."""
    return (ROOT / edit.file).read_text(encoding="utf-8")


def bent_sources(mutant: Mutant) -> dict[str, str]:
    """Return the mutated source by module. Raises StaleMutant unless each snippet occurs exactly once."""
    bent: dict[str, str] = {}
    for edit in mutant.edit:
        source = bent.get(edit.module) or source_of(edit)
        found = source.count(edit.take)
        if found != 1:
            line = edit.take.strip().splitlines()[0]
            raise StaleMutant(
                f"{mutant.name}: {edit.file} has {line!r} {found} times, not once; fix the table"
            )
        bent[edit.module] = source.replace(edit.take, edit.put)
    return bent
