"""Stores, for each mutant that a drawn case has caught, that case: its witness.

Which cases a campaign draws changes with the seed and with the fuzzer. A witness catches its mutant whatever
is drawn, so the verdict of ``fthsdp mutants`` does not depend on luck.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

FILE: Final = Path(__file__).with_name("witnesses.jsonl")


class Witness(msgspec.Struct, frozen=True):
    """``case`` is a ``faultinject.fuzz.Case`` as plain data. That class cannot be imported here, because it
    loads the protocol, which a process must mutate first."""

    mutant: str
    case: dict[str, Any]


def witnesses() -> dict[str, dict[str, Any]]:
    """Return the stored case of each mutant that has one."""
    found = msgspec.json.Decoder(Witness).decode_lines(FILE.read_bytes())
    return {witness.mutant: witness.case for witness in found}


def write_witnesses(cases: Mapping[str, dict[str, Any]]) -> None:
    """Replace the file by ``cases``. Raises OSError."""
    FILE.write_bytes(msgspec.json.Encoder().encode_lines([Witness(*pair) for pair in sorted(cases.items())]))
