"""Reads the names of a run's objects from its settings, which have an entry "NAME.KEY" for each value."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from ftruntime.train.checkpoints._edits import FEED, Edits
from ftruntime.train.state.plain_values import unpack
from ftruntime.train.state.trainee import TorchTrainee

from .script_settings import KEYS_OF


def dicts_in(settings: Mapping[str, str]) -> list[str]:
    return [name.removeprefix(KEYS_OF) for name in settings if name.startswith(KEYS_OF)]


def objects_in(settings: Mapping[str, str], known: Iterable[str] = ()) -> list[str]:
    """Return the names of the objects that had any values when the script made them, in their order. Only a
    dict's name and those that are ``known`` may contain a dot."""
    dotted = sorted((name for name in (*dicts_in(settings), *known) if "." in name), key=len, reverse=True)
    keys = (key for key in settings if "." in key and not key.startswith(KEYS_OF))
    names = (
        next((name for name in dotted if key.startswith(f"{name}.")), key.partition(".")[0]) for key in keys
    )
    return list(dict.fromkeys(names))


def edits_since(
    settings: Mapping[str, str] | None,
    trainee: TorchTrainee,
    step: int,
    has_tensors: bool = False,
    spans: Sequence[str] = (),
) -> Edits:
    """Return what fits a checkpoint of ``step`` to ``trainee``. Its run had these ``settings``, if known."""
    return Edits(trainee, partial(_older_names, settings or {}, trainee), step > 0, has_tensors, spans)


def _older_names(settings: Mapping[str, str], trainee: TorchTrainee, states: Sequence[Any]) -> list[str]:
    """Return the names of the ``states`` in a checkpoint before format 7, or [] if the settings of its run
    do not show them. The Trainer's own objects come first, under their classes' names. The rest is sorted."""
    if not settings:
        return []
    own, dicts = trainee.content.objects, dicts_in(settings)
    names = objects_in(settings, (one.name for one in own))
    described = [name for name in names if name not in dicts]
    first = next((at for at, name in enumerate(names) if name in dicts or not name[:1].isupper()), len(names))
    feeds = [at for at, one in enumerate(own) if one.name == FEED and FEED not in names]
    named = {*names[first:], *dicts}
    if first + len(named) + len(feeds) < len(states):  # the settings omit an object without values
        named |= {one.name for one in own if not (isinstance(one.target, dict) or unpack(one.values))}
    names[first:] = sorted(named)
    for at in feeds:
        names.insert(at, FEED)
    if len(names) != len(states):
        return []
    pairs = ((name, state) for name, state in zip(names, states, strict=True) if name in described)
    return names if all(any(f"{name}.{key}" in settings for key in state) for name, state in pairs) else []
