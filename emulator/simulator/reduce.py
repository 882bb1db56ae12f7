"""Makes a failing history smaller while it keeps failing in the same way, and stores it."""

import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from .history import History, Launch, Outcome, dumps

TRIES: Final = 80


def reduced(history: History, run: Callable[[History], Outcome], tries: int = TRIES) -> History:
    """Return the smallest variant found in ``tries`` runs whose first finding has the same label."""
    label = [finding.label for finding in run(history).findings[:1]]
    position = 0  # after a success, the variants that have failed before are tried last
    failed = 0
    for _ in range(tries):
        variants = [variant for variant in _variants(history) if variant != history]
        if failed >= len(variants):
            break
        variant = variants[position % len(variants)]
        if [finding.label for finding in run(variant).findings[:1]] == label:
            history, failed = variant, 0
        else:
            position, failed = position + 1, failed + 1
    return history


def story(outcome: Outcome) -> str:
    """Return the log of a simulation, and then its verdict."""
    caveats = [f"fthsdp check did not judge it, because {outcome.unexamined}"] if outcome.unexamined else []
    verdict = map(str, outcome.findings) if outcome.findings else [*caveats, "no finding"]
    return "\n".join([*outcome.log, "", f"trace {outcome.trace}", *verdict, ""])


def write_failure(folder: Path, drawn: History, small: History, outcome: Outcome) -> str:
    """Store a history as it was ``drawn`` and reduced, and return the command that replays it."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in (
        ("drawn.json", dumps(drawn)),
        ("case.json", dumps(small)),
        ("story.txt", story(outcome)),
    ):
        (folder / name).write_text(text, encoding="utf-8")
    return f"fthsdp fuzz --replay {shlex.quote(str(folder / 'case.json'))}"


def _without_each[T](items: tuple[T, ...]) -> Iterator[tuple[T, ...]]:
    return (items[:index] + items[index + 1 :] for index in reversed(range(len(items))))


def _variants(history: History) -> Iterator[History]:
    launches = history.launches
    for fewer in filter(None, _without_each(launches)):
        yield replace(history, launches=fewer)
    for index, launch in enumerate(launches):
        for simpler in _simpler(launch):
            yield replace(history, launches=(*launches[:index], simpler, *launches[index + 1 :]))
    # Some settings are refused without others.
    for group in (
        ("chain_limit", "catch_up"),
        ("checkpoint_every", "milestone_every"),
        *zip(history.settings),
    ):
        if group not in (("catch_up",), ("checkpoint_every",)):
            yield replace(history, settings={k: v for k, v in history.settings.items() if k not in group})
    for name in ("calm_steps", "save_s", "start_s", "compile_s", "fetch_s", "replay_s"):
        yield replace(history, **{name: 0})
    for habits in _without_each(history.habits):
        yield replace(history, habits=habits)
    targets = [injection.fault.target() for launch in launches for injection in launch.faults]
    if not any(target.name == "rank" and target.value[1] for target in targets):
        yield replace(history, launches=tuple(replace(launch, ranks=1, hosts=1) for launch in launches))
    if not any(target.replica or target.name == "groups" for target in targets):
        alone = tuple(replace(launch, replicas=1, elastic=False) for launch in launches)
        yield replace(history, launches=alone) if "min_replicas" not in history.settings else history


def _simpler(launch: Launch) -> Iterator[Launch]:
    for faults in _without_each(launch.faults):
        yield replace(launch, faults=faults)
    for changes in _without_each(launch.changes):
        yield replace(launch, changes=changes)
    for index, injection in enumerate(launch.faults):
        for wait in _without_each(injection.wait):
            simpler = replace(injection, wait=wait)
            yield replace(launch, faults=(*launch.faults[:index], simpler, *launch.faults[index + 1 :]))
    yield replace(launch, spares=0, elastic=False)
    yield replace(launch, faults=tuple(replace(injection, calls=0) for injection in launch.faults))
