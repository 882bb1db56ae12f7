"""Checks the event logs of a real job, and says what was and what was not tested."""

import gc
import sqlite3
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import DamagedLog, StoreUnavailable
from ftruntime.system.command_line import UserError

from ..checker import BadEntry, CorruptLog, Entry, Result, check
from ..checker.guarantees import HELD, NOT_EXERCISED
from ..verdict_tables import guarantees_table, invariants_table, untested
from .refusal import Uncheckable
from .run_log import streamed_log

CONVERGENCE = "catch-up convergence"
AUDITED = ("equality", "gradient")  # without an audit, digests are 0 and sums are empty
TIMED = ("progress", "convergence")
PROGRESS_ENTRIES = 1_000_000
BY_NUMBER = (
    "sample indices were checked, but not their contents: "
    "that needs Trainer(audit=True) and a dataset without random augmentation"
)


def limit_convergence(result: dict[str, Any], verdict: str, checked_on: str) -> None:
    """Replace a "held" in ``result``, since the journals do not show what stood for a large tensor."""
    guarantee = result["guarantees"][CONVERGENCE]
    if guarantee["verdict"].startswith(HELD):
        guarantee["checked_on"] = checked_on
        if verdict == NOT_EXERCISED:
            guarantee["verdict"] = verdict
            result["not_exercised"] = list(dict.fromkeys([*result["not_exercised"], "convergence"]))


def judge(folder: Path, watch: Callable[[Iterator[Entry]], Iterator[Entry]] = iter) -> Verdict:
    """Check the journals of the job in ``folder``, whose entries pass through ``watch``. Raises UserError if
    they cannot be read."""
    gc.disable()  # entries are many and have no cycles: to look for some would take longer than all the rest
    meta: dict[str, Any] = {}
    audited, probes = False, 0  # whether the log has digests of states, and how often digests of samples

    def noting(log: Iterator[Entry]) -> Iterator[Entry]:
        nonlocal meta, audited, probes
        for count, entry in enumerate(log, 1):
            if entry[0] == "meta":
                meta = entry[2]
            elif entry[0] in ("initial", "installed"):
                audited |= bool(entry[7])
            elif entry[0] == "audit":
                probes += bool(entry[5])
            if count % PROGRESS_ENTRIES == 0 and sys.stderr.isatty():
                click.echo(f"checked {count:,} entries, up to second {entry[1]:,.0f} of the job", err=True)
            yield entry

    try:
        result = check(noting(watch(streamed_log(folder))))
    except sqlite3.Error as error:
        raise UserError(
            f"the event logs cannot be sorted: {error}; let TMPDIR name a folder with room"
        ) from None
    except Uncheckable as error:
        raise UserError(f"the job in {folder} cannot be checked, because {error}") from None
    except FileNotFoundError as error:
        raise UserError(f"{error.filename} is missing: is {folder} the --folder of a job that ran?") from None
    except (
        OSError,
        BadEntry,
        CorruptLog,
        DamagedLog,
        StoreUnavailable,
        ConfigError,
        msgspec.MsgspecError,
    ) as error:
        raise UserError(f"{folder} cannot be read: {error}") from None
    finally:
        gc.enable()
    if not audited:
        _discount(result, AUDITED)
    if not meta["timed"]:
        _discount(result, TIMED)
    if not meta["has_exits"]:
        _discount(result, ("blast_radius",))
    result.failures += [f"incomplete: {line}" for line in meta["missing"]]
    unprobed = probes < 2 and result.invariants["exactly_once"].checked and meta["replicas"] > 1
    caveats = meta["caveats"] + result.caveats + ([BY_NUMBER] if unprobed else [])
    return Verdict(result, audited, not meta["missing"], caveats)


def _discount(result: Result, names: tuple[str, ...]) -> None:
    """Report these invariants as not exercised: their checks could not have failed."""
    for name in names:
        if not result.invariants[name].violated:
            result.invariants[name].checked = 0
            result.expected -= {name}
            result.failures = [line for line in result.failures if not line.startswith(f"{name}:")]


class Verdict(NamedTuple):
    """The checker's ``result`` for a real job. ``is_whole`` is False if its journals lack entries."""

    result: Result
    audited: bool
    is_whole: bool
    caveats: list[str]

    def as_json(self) -> dict[str, Any]:
        """Return what ``fthsdp check --json`` prints."""
        result = self.result
        unshown = () if result.evidence.recoveries else ("convergence",)
        return {
            "ok": result.ok,
            "guarantees": result.guarantees(self.is_whole),
            "steps_committed": result.steps_committed,
            "failures": result.failures,
            "unjudged_rounds": result.evidence.unjudged_rounds,
            "caveats": self.caveats,
            "not_exercised": [
                name
                for name, found in result.invariants.items()
                if not found.violated and (name in unshown or not found.checked)
            ],
            "invariants": result.as_json(),
        }

    def show(self, guarantees: dict[str, Any] | None = None) -> None:
        """Print the outcome, the guarantees, the invariants, what went wrong, and what was not tested."""
        from rich.console import Console

        result = self.result
        guarantees = guarantees or result.guarantees(self.is_whole)
        click.echo(f"{self._outcome()}\n")
        Console().print(guarantees_table(guarantees))
        Console().print(invariants_table(result.as_json(), result.expected, self.is_whole, guarantees))
        violations = [f"  {violation}" for found in result.invariants.values() for violation in found.first]
        notes = [f"Note: {caveat}" for caveat in self.caveats if caveat != BY_NUMBER]
        for line in (*result.failures, *violations, *notes):
            click.echo(line)
        click.echo(f"{result.steps_committed:,} steps committed")
        if gaps := self._gaps(guarantees):
            click.echo(f"Not tested: {'; '.join(gaps)}")

    def _outcome(self) -> str:
        result = self.result
        if result.ok:
            return "PASSED: no guarantee was violated"
        if violated := [name for name, found in result.invariants.items() if found.violated]:
            return f"FAILED: the job violated {', '.join(violated)}"
        return f"FAILED: {result.failures[0]}"

    def _gaps(self, guarantees: dict[str, Any]) -> list[str]:
        result = self.result
        subjects = untested(result.as_json(), result.expected, guarantees)
        gaps = ["the steps whose log entries were lost"] if result.evidence.unjudged_rounds else []
        contents = ["the contents of samples"] if BY_NUMBER in self.caveats else []
        if self.audited:
            gaps += contents
        elif unaudited := [*(subjects.pop(name) for name in AUDITED if name in subjects), *contents]:
            gaps.append(f"{', '.join(unaudited)} (Trainer(audit=True) checks these)")
        if result.evidence.unreturned:
            gaps.append("the recovery of a replica that was still down at the end")
        return [*gaps, *subjects.values()]
