"""Combines the arguments that an adapter gives a job with those that its user adds."""

from collections.abc import Callable, Mapping
from typing import Any

from ftruntime.train import Update

UpdateHook = Callable[[Update], object]


def with_options(own: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the adapter's job arguments ``own`` with the user's ``options``, which take precedence. If both
    give a hook, both hooks run. Dicts and metrics are merged."""
    merged = {**own, **options}
    for name in own.keys() & options.keys():
        if name in ("before_update", "after_update"):
            merged[name] = _in_turn(own[name], options[name])
        elif name == "metrics" and not isinstance(options[name], str):  # which the job refuses
            merged[name] = [*own[name], *options[name]]
        elif name in ("state", "buffers", "config"):
            # The user's entries win, and come first, since the first pattern that matches a buffer counts.
            rest = {key: value for key, value in own[name].items() if key not in options[name]}
            merged[name] = {**options[name], **rest}
    return merged


def _in_turn(first: UpdateHook, second: UpdateHook) -> UpdateHook:
    def both(update: Update) -> None:
        first(update)
        second(update)

    return both
