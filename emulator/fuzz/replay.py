"""Runs a saved case again and prints its events."""

from contextlib import closing
from pathlib import Path

import click
import msgspec

from emulator.simulator import reduce
from emulator.simulator.client import Simulator
from emulator.simulator.history import History
from emulator.simulator.validation import loads
from faultinject import ScheduleError, check
from faultinject.fuzz import Case, formats
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_SETTINGS_MIB
from ftruntime.system.command_line import OK, WRONG, UserError
from ftruntime.system.files import read_input
from ftruntime.system.formats import refusal_of_json

from .failure import story
from .run import run, settings_of


def replay(file: Path) -> int:
    """Run the self-contained case in ``file``. Raises UserError if it is not a valid case."""
    case = read_case(file)
    if isinstance(case, History):
        with closing(Simulator()) as simulator:
            outcome = simulator.run(case)
        click.echo(reduce.story(outcome), nl=False)
        return WRONG if outcome.findings else OK
    found = run(case)
    click.echo("\n".join(story(found, case)))
    return WRONG if found.verdict.labels else OK


def read_case(file: Path) -> Case | History:
    """Read and validate a saved fuzzing case. Raises UserError if it is unreadable or invalid."""
    try:
        content = read_input(file, "a case.json", MOST_SETTINGS_MIB)
        if b'"launches"' in content:
            return loads(content)
        if why := refusal_of_json(content, formats.CASE):
            raise ConfigError(why)
        case = msgspec.json.decode(content, type=Case)
        check(case.schedule, case.shape)
        settings_of(case).check()
    except (msgspec.DecodeError, KeyError, TypeError) as error:
        what = " ".join(str(error).split())
        raise UserError(f"--replay {file} is no case of a campaign ({what}); name a case.json") from None
    except (ScheduleError, ConfigError) as error:
        raise UserError(f"--replay {file}: {error}") from None
    return case
