"""Reads a history that a person may have edited, and refuses what the simulator would misjudge."""

import msgspec

from faultinject import JobShape, ScheduleError, kind_of
from faultinject.check import check_fault
from ftruntime.protocol.config import load
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import decoded
from ftruntime.system.formats import refusal_of_json

from .costs import TIMEOUTS_S
from .draw import LONGEST_REQUEST_S, WAIT_TRAITS, ample_samples, fits_bucket, kinds_for
from .history import FORMAT, History, Launch


def loads(content: bytes) -> History:
    """Return the history in the JSON ``content``. Raises ConfigError."""
    content = decoded(content).encode()
    if why := refusal_of_json(content, FORMAT):
        raise ConfigError(why)
    try:
        history = msgspec.json.decode(content, type=History)
        for number, launch in enumerate(history.launches):
            _check_launch(history, launch, f"launches[{number}]")
    except (msgspec.DecodeError, ScheduleError) as error:
        raise ConfigError(str(error)) from None
    for name, seconds in history.settings.get("timeouts", {}).items():
        if name not in TIMEOUTS_S:
            raise ConfigError(f"timeouts.{name} is not judged: raise only {', '.join(TIMEOUTS_S)}")
        if seconds < TIMEOUTS_S[name]:
            raise ConfigError(
                f"timeouts.{name} is {seconds}: write at least its default, {TIMEOUTS_S[name]:g}"
            )
    if (sums := history.settings.get("ftar", {}).get("sums", "ring")) not in ("ring", "ftar"):
        raise ConfigError(f"ftar.sums is {sums!r}, which is not simulated: write ring or ftar")
    if history.has_bucket and not fits_bucket(history):
        raise ConfigError(
            f'has_bucket needs "way": "nodes", no experiment, and save_s, fetch_s < {LONGEST_REQUEST_S:g}'
        )
    _check_habits(history)
    return history


def _check_habits(history: History) -> None:
    if history.habits and history.script == "driver":
        raise ConfigError(f'habits has {history.habits[0]}: that needs "script": "trainer"')
    if len(data := sorted({*history.habits} & {"epochs", "stream", "shards"})) > 1:
        raise ConfigError(f"habits has {' and '.join(data)}: choose one kind of data")
    if history.has_stream and history.samples < (least := ample_samples(history)):
        raise ConfigError(f"samples is {history.samples}, but the stream may give more: write {least}")


def _check_launch(history: History, launch: Launch, name: str) -> None:
    first = history.launches[0]
    load({**history.settings, "replicas": launch.replicas, "ranks_per_replica": launch.ranks})
    if launch.ranks % launch.hosts:
        raise ConfigError(f"{name} has {launch.ranks} ranks on {launch.hosts} hosts: make that a divisor")
    if launch.way == "alone" and launch.replicas > 1:
        raise ConfigError(f"{name} has {launch.replicas} replicas without a launcher: write 1")
    if launch.way == "alone" and (blocking := sorted({*history.habits} & {"destroy", "thread", "upload"})):
        raise ConfigError(f"{name} has no launcher, and habits has {blocking[0]}: leave that out")
    if history.script == "driver":
        if launch.way == "alone" or (launch.replicas, launch.ranks) != (first.replicas, first.ranks):
            raise ConfigError(f'{name} has no launcher, or another size: that needs "script": "trainer"')
    kinds = kinds_for(history.script, launch.way)
    shape = JobShape(replicas=launch.replicas, ranks_per_replica=launch.ranks)
    for index, injection in enumerate(launch.faults):
        fault, where = injection.fault, f"{name}.faults[{index}]"
        check_fault(fault, where, shape)
        if kind_of(fault) not in kinds:
            raise ConfigError(
                f"{where}: {kind_of(fault)} is not simulated here; write one of {', '.join(kinds)}"
            )
        for trait in injection.wait:
            is_hook_error = (kind_of(fault), trait) == ("out_of_memory", "hook")
            if not (is_hook_error or trait in WAIT_TRAITS.get(kind_of(fault), ())):
                raise ConfigError(
                    f"{where} has the wait {trait!r}, which {kind_of(fault)} cannot: leave it out"
                )
        if fault.phase:
            raise ConfigError(f"{where} begins in a phase: give it a point or a time instead")
