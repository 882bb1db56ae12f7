"""Chooses the tests that ``.ci/run`` runs after the README's: the slow ones that ``gate.toml`` names or that
are cheap, and the dearest quick ones."""

import tomllib
from collections import defaultdict
from pathlib import Path

from tests.order import LONG_S, function_of

TABLE = tomllib.loads(Path(__file__).with_name("gate.toml").read_text(encoding="utf-8"))
NAMED = (*TABLE["always"], *TABLE["catches"])
CHEAP_TEST_S = 0.5  # of CPU time
CHEAP_FUNCTION_S = 1.0  # with all of its parameters
GENERAL_FIXTURES = ("tests.conftest", "_pytest.", "faker.")  # modules whose fixtures any test may have


def selects(name, nodeid):
    """Whether ``name`` is that test, or its function, class, file or folder."""
    return nodeid == name or nodeid.startswith((f"{name}[", f"{name}::", f"{name}/"))


def chosen(slow_items, seconds):
    """Return the gate's share of ``slow_items``. A test leaves the gate only by an entry in ``seconds``
    or in ``gate.toml``, or by the mark ``nightly``, so a new one is never forgotten."""
    functions = defaultdict(list)
    for item in slow_items:
        functions[function_of(item.nodeid)].append(item)
    cheap = {
        name
        for name, items in functions.items()
        if name in seconds and seconds[name] <= min(CHEAP_TEST_S, CHEAP_FUNCTION_S / len(items))
    }
    named = {item.nodeid: item for item in slow_items if any(selects(name, item.nodeid) for name in NAMED)}
    # A test may look cheap only because a dear one has paid for their fixture. The named ones pay here too.
    dear = {each for name in functions.keys() - cheap for each in _shared_fixtures(functions[name][0])}
    dear -= {each for item in named.values() for each in _shared_fixtures(item)}

    def is_chosen(item):
        if any(selects(name, item.nodeid) for name in TABLE["never"]):
            return False
        if item.nodeid in named:
            return True
        function = function_of(item.nodeid)
        return function not in seconds or (function in cheap and not dear & _shared_fixtures(item))

    return list(filter(is_chosen, slow_items))


def taken_from_readme(quick_items, seconds):
    """Return those of ``quick_items`` that take too long for a newcomer's first run of the tests."""
    return [item for item in quick_items if seconds.get(function_of(item.nodeid), 0.0) >= LONG_S]


def _shared_fixtures(item):
    used = (definitions[-1] for definitions in item._fixtureinfo.name2fixturedefs.values())
    return {
        each
        for each in used
        if each.scope != "function" and not each.func.__module__.startswith(GENERAL_FIXTURES)
    }
