"""Stores, for each mutant, what has caught it before: its killing case.

Which cases a campaign draws changes with the seed and with the fuzzer. A killing case catches its mutant
whatever is drawn, so the verdict of a run of the mutants does not depend on luck, and needs no long search.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

FILE: Final = Path(__file__).with_name("killing_cases.jsonl")


class KillingCase(msgspec.Struct, frozen=True, omit_defaults=True):
    """Identifies a test case that is known to catch ``mutant``.

    case:     a ``faultinject.fuzz.Case`` as plain data. That class cannot be imported here, because it loads
              the protocol, which a process must mutate first
    job:      the number of one of ``explored.small_jobs``
    regression:  the name of a regression schedule
    """

    mutant: str
    case: dict[str, Any] | None = None
    job: int | None = None
    regression: str = ""


def killing_cases() -> dict[str, KillingCase]:
    """Return, by mutant name, the stored test case that has caught the mutant before."""
    return {each.mutant: each for each in msgspec.json.Decoder(KillingCase).decode_lines(FILE.read_bytes())}


def write_killing_cases(found: Mapping[str, KillingCase]) -> None:
    """Overwrite the file of test cases that catch mutants with ``found``, keyed by mutant. Raises OSError."""
    FILE.write_bytes(msgspec.json.Encoder().encode_lines([found[name] for name in sorted(found)]))
