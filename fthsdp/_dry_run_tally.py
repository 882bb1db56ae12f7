"""Sums up the runs of the fixture ``dry_run`` for the last lines of pytest."""

import json
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from emulator.dry_run.summary import FILE, PLACEHOLDER_MODEL, untested
from faultinject._situations import unmet_line


def tally(folder: Path) -> Iterator[str]:
    """Yield lines that say for each command in how many of its runs in ``folder`` each guarantee has held."""
    by_command = defaultdict(list)
    for file in folder.glob(f"*/job/{FILE}"):
        run = json.loads(file.read_bytes())
        if run.get("check"):  # or else it has failed its test
            by_command[f"{shlex.join(run['command'])} on mock GPUs ({run['gpus']})"].append(run)
    for command, runs in sorted(by_command.items()):
        yield command
        for name in runs[0]["check"]["guarantees"]:
            verdicts = Counter(run["check"]["guarantees"][name]["verdict"] for run in runs)
            counts = (
                f"{verdict} ({count} of {len(runs)} runs)" for verdict, count in sorted(verdicts.items())
            )
            yield f"  {name:<25}{', '.join(counts)}"
        met: Counter[str] = Counter()
        for run in runs:
            met.update(run["check"].get("situations", {}))
        yield from (f"  {line}" for line in unmet_line(met))
        parts = {each["part"] for run in runs for each in run["substituted"]}
        model = ["your model on placeholder ranks"] if PLACEHOLDER_MODEL in parts else []
        yield f"  Not tested: {', '.join([*untested(parts), *model])}"
