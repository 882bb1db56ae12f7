"""Every command line that the documentation of a release shows is still accepted unchanged."""

from __future__ import annotations

import re
import shlex
from functools import partial
from pathlib import Path

import click
import pytest

from fthsdp.cli import main
from tests.released import surface

ROOT = Path(__file__).resolve().parents[2]
LINES = Path(__file__).with_name("commands.txt").read_text(encoding="utf-8").splitlines()
FILE = re.compile(r"(?:examples|emulator/museum)/[\w./-]+")


def taken(line: str) -> None:
    """Parse a command, and do nothing of it. Raises what the parser raises."""
    program, *words = shlex.split(line)
    if program != "fthsdp":  # python -m MODULE ...
        parser = surface.parser_of(words[1])
        read = partial(parser.make_context, "") if isinstance(parser, click.Command) else parser.parse_args
        read(words[2:])
        return
    command: click.Command = main
    context = click.Context(command, info_name=program)
    while isinstance(command, click.Group):
        _, command, words = command.resolve_command(context, words)
    command.make_context(command.name, words, parent=context)


def test_every_documented_command_line_still_parses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("docs").mkdir()  # for one that writes there
    refused = []
    for line in LINES:
        try:
            taken(line)
        except (click.ClickException, SystemExit) as error:
            refused.append(f"{line}: {getattr(error, 'message', 'see above')}")
    assert not refused, "\n".join(refused)
    assert not [file for line in LINES for file in FILE.findall(line) if not (ROOT / file).exists()]


def test_a_command_line_that_no_longer_parses_is_detected():
    for line in ("fthsdp emulate --stepz 3", "fthsdp replay", "python -m ftruntime.launch --folders x -- y"):
        with pytest.raises((click.ClickException, SystemExit)):
            taken(line)
