"""``fthsdp conformance``: compares conformance test reports."""

import json
from pathlib import Path

import click

from conformance.results import differences, load
from ftruntime.system.command_line import OK, WRONG, as_user_errors

REPORT = click.Path(path_type=Path)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def conformance() -> None:
    """Compare conformance reports.

    To run the conformance suite itself: pytest --pyargs conformance

    \b
    Examples:
      fthsdp conformance compare old/report.json new/report.json
      fthsdp conformance matrix report/report.json
    """


@conformance.command()
@click.argument("one", type=REPORT)
@click.argument("other", type=REPORT)
@click.option("--json", "as_json", is_flag=True, help="A JSON list of {test, one, other}.")
def compare(one: Path, other: Path, as_json: bool) -> int:
    """List the tests whose outcome differs between two reports.

    Back ends of the same name are compared with each other, and the rest with the rest of their suite.

    \b
    Exit status: 0 no test differs; 1 some do; 2 bad input.

    \b
    Example:
      fthsdp conformance compare old/report.json new/report.json
    """
    with as_user_errors(ValueError):
        found = list(differences(load(one), load(other)))
    if as_json:
        click.echo(json.dumps([{"test": test, "one": a, "other": b} for test, a, b in found]))
    elif found:
        width = max(len(test) for test, _, _ in found)
        for test, a, b in found:
            click.echo(f"{test:{width}}  {a} -> {b}")
    else:
        click.echo("no test differs")
    return WRONG if found else OK


@conformance.command()
@click.argument("report", type=REPORT)
def matrix(report: Path) -> None:
    """Print a report as a table in Markdown: a row for each test, a column for each back end.

    \b
    Example:
      fthsdp conformance matrix report/report.json
    """
    with as_user_errors(ValueError):
        found = load(report)
    names = [backend.name for backend in found.backends]
    rows: dict[str, dict[str, str]] = {}
    for check in found.checks:
        rows.setdefault(check.test.rpartition("::")[2], {})[check.backend] = check.outcome
    click.echo(f"| test | {' | '.join(name.rpartition(':')[2] for name in names)} |")
    click.echo(f"|---|{'---|' * len(names)}")
    for test, outcomes in rows.items():
        click.echo(f"| `{test}` | {' | '.join(outcomes.get(name, '') for name in names)} |")
