"""``fthsdp checkpoints``: lists the checkpoints of a run, and verifies them."""

import json
import sys
import time
from pathlib import Path

import click

from ftruntime.checkpoints.catalogue import METADATA, RECORDED, BadCheckpoint, damage, files_of, format_of
from ftruntime.checkpoints.inventory import Entry, checkpoints_of, inventory, read_launch
from ftruntime.checkpoints.jobs import stored_jobs
from ftruntime.checkpoints.object_path import is_url, location
from ftruntime.checkpoints.runs import origin_of
from ftruntime.compat.torch_version import require_torch
from ftruntime.observe.stderr import plain
from ftruntime.protocol.errors import ConfigError
from ftruntime.resume.choice import branched
from ftruntime.resume.first_checkpoint import find

EXAMPLES = """\b
Examples:
  fthsdp checkpoints run                   # the folder of fthsdp launch --folder run
  fthsdp checkpoints run --verify
  fthsdp checkpoints s3://bucket/llama --json
"""
COLUMNS = "{:>9}  {:<10}  {:>10}  {:<19}  {}"


@click.command(epilog=EXAMPLES)
@click.argument("where", metavar="RUN|FOLDER|URL")
@click.option("--verify", is_flag=True, help="Read every file, and compare its checksum.")
@click.option("--index", is_flag=True, help="Write the index that dcp.load needs, where one is missing.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object a line.")
def checkpoints(where: str, verify: bool, index: bool, as_json: bool) -> None:
    """List the checkpoints of a run, of a folder or of an object store. The job need not be running.

    A recorded checkpoint is deleted when newer ones replace it, and a milestone never is. A withdrawn one was
    dropped by fthsdp tell. An unrecorded one is being written, or was left by a save that failed.

    Exit status: 0 ok; 1 there is no checkpoint, or one is damaged or cannot be read; 2 bad input.
    """
    try:
        if index:
            require_torch("--index")
        place = _place(where)
        entries = inventory(place)
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except (OSError, ValueError) as error:
        sys.exit(f"fthsdp checkpoints: {error}")
    if not entries:
        sys.exit(f"fthsdp checkpoints: {place} holds no checkpoint")
    if not as_json:
        print(COLUMNS.format("step", "state", "size", "written", "path"))
    problems = []
    for entry in entries:
        problem = _verified(entry) if verify and entry.state != "unrecorded" else None
        if index and not problem and entry.state != "unrecorded":
            problem = _indexed(entry) or problem
        problems.append(problem)
        fields = {**entry._asdict(), "path": str(entry.path), "damage": problem}
        print(json.dumps(fields) if as_json else plain(_line(entry, problem)), flush=True)
    if not as_json and (line := _next_start(location(where), place)):
        print(plain(line), file=sys.stderr)
    sys.exit(1 if any(problems) else 0)


def _next_start(where: Path, place: Path) -> str:
    """Say which checkpoint a launch in the run's folder would take, or one that names ``place``."""
    try:
        if where != place:
            choice = find(where, place)
        else:
            choice = branched([job for job in stored_jobs(place, {}) if job.saved])
    except (OSError, BadCheckpoint, ConfigError) as error:
        return str(error)
    return f"the job's newest checkpoint is {choice.checkpoint}" if choice.checkpoint else choice.message


def _place(where: str) -> Path:
    place = location(where)
    if is_url(place):
        return place
    if not place.is_dir():
        raise ConfigError(f"there is no folder {where}: name that of a run, or one that holds checkpoints")
    is_run = read_launch(place).checkpoints or (place / "checkpoints").is_dir()
    return checkpoints_of(place) if is_run else place


def _indexed(entry: Entry) -> str:
    """Write the checkpoint's metadata file for all ranks, if it is missing. Returns the error, or ""."""
    from ftruntime.train.checkpoints.indexes import write_index  # these import torch
    from ftruntime.train.checkpoints.restore import whole_index

    try:
        if not ((folder := files_of(entry.path)) / METADATA).exists() and format_of(folder).indexes:
            write_index(folder, whole_index(entry.path))
    except (OSError, BadCheckpoint) as error:
        return str(error)
    return ""


def _verified(entry: Entry) -> str | None:
    """Return what is wrong with the checkpoint, "" if it is intact, or None if it was just deleted."""
    try:
        if not (problem := damage(entry.path)):
            origin_of(entry.path)  # it reads the skips beside the checkpoint
    except (BadCheckpoint, ConfigError) as error:
        problem = str(error)
    try:
        return problem if not problem or (entry.path / RECORDED).exists() else None
    except OSError:
        return problem


def _line(entry: Entry, problem: str | None) -> str:
    written = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.written))
    verdict = "" if problem is None else f"  DAMAGED: {problem}" if problem else "  intact"
    return COLUMNS.format(entry.step, entry.state, _size(entry.size_bytes), written, entry.path) + verdict


def _size(size_bytes: int) -> str:
    power = min(4, max(1, (size_bytes.bit_length() - 1) // 10))
    return f"{size_bytes / 1024**power:.1f} {' KMGT'[power]}iB"
