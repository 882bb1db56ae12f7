"""Decides which stored values each of the script's objects loads, after the script was edited.

An object loads the values that are stored under its name. One whose name is new takes those of a name that
has gone, if it can load them and nothing else could. Any other keeps the script's values.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .objects import StateObject, tensor_keys
from .plain_values import unpack


def paired(
    objects: Sequence[StateObject], stored: Mapping[str, Any], has_shapes: Callable[[StateObject, str], bool]
) -> dict[StateObject, str]:
    """Return the name in ``stored`` of each object that has one. ``has_shapes`` says whether the tensors
    that are stored under a name have the shapes of an object's."""

    def may_load(one: StateObject, name: str) -> bool:
        return fits(one, stored[name]) and has_shapes(one, name)

    pairs = {one: one.name for one in objects if one.name in stored}
    gone = [name for name in stored if name not in pairs.values()]
    options = {one: [name for name in gone if may_load(one, name)] for one in objects if one not in pairs}
    for sort in dict.fromkeys(_sort_of(stored[name]) for name in gone):
        come = [one for one, names in options.items() if names and _sort_of(stored[names[0]]) == sort]
        left = [name for name in gone if any(name in options[one] for one in come)]
        for one in come if len(come) == len(left) else ():
            if name := next((name for name in left if name in options[one]), ""):
                pairs[one] = name
                left.remove(name)
    return pairs


def names_by_position(objects: Sequence[StateObject], states: Sequence[Any]) -> list[str]:
    """Return names for ``states`` that have none. If objects have come or gone, equal keys must show whose
    they are."""
    if len(objects) == len(states) and all(map(fits, objects, states)):
        return [one.name for one in objects]
    unused, names = {one.name: _keys(unpack(one.values)) for one in objects}, []
    for number, state in enumerate(states, 1):
        names.append(next((name for name, keys in unused.items() if keys == _keys(state)), f"no. {number}"))
        unused.pop(names[-1], None)
    return names


def fits(one: StateObject, stored: Any) -> bool:
    """Whether ``one`` can load the values of an object with another name."""
    own = unpack(one.values)
    if _sort_of(own) != _sort_of(stored):
        return False
    if any(_sort_of(own)):
        return True
    if isinstance(one.target, dict):
        return isinstance(stored, dict) and not (own and stored and own.keys().isdisjoint(stored))
    try:  # its load_state_dict may know older keys
        one.load(stored)
    except Exception:
        return False
    finally:
        one.load(own)
    return True


def merged(own: Any, stored: Any) -> tuple[Any, set[str]]:
    """Return ``stored`` with exactly the tensors of ``own``, and the keys of those that it lacks."""
    if tensor_keys(own) == tensor_keys(stored):
        return stored, set()
    if not (isinstance(own, dict) and isinstance(stored, dict)):  # a list's items may have moved
        return own, tensor_keys(own)
    values, new = own.copy(), set[str]()
    values.update({key: item for key, item in stored.items() if not tensor_keys(item)})
    for key, item in own.items():
        values[key], lacking = merged(item, stored[key]) if key in stored else (item, tensor_keys(item))
        new |= {f".{key}{inner}" for inner in lacking}
    return values, new


def regrouped(own: Any, stored: Any) -> Any:
    """Return a scheduler's ``stored`` values with its ``own`` lists, which have an item for each group."""
    if isinstance(own, dict) and isinstance(stored, dict) and type(stored) is dict:
        return {key: regrouped(own[key], item) if key in own else item for key, item in stored.items()}
    if isinstance(own, list) and isinstance(stored, list):
        return list(map(regrouped, own, stored)) if len(own) == len(stored) else own
    return stored


def is_scheduler(values: Any) -> bool:
    return not _keys(values).isdisjoint(("last_epoch", "_schedulers"))


def _sort_of(values: Any) -> tuple[bool, bool, frozenset[str]]:
    """Return what an object has in common with one that replaces it. Schedulers need no equal keys, and a
    GradScaler's values must reach no empty dict."""
    if is_scheduler(values):
        return True, False, frozenset()
    return False, "_growth_tracker" in _keys(values), frozenset(tensor_keys(values))


def _keys(values: Any) -> set[Any]:
    return set(values) if isinstance(values, dict) else set()
