"""What all conformance suites have in common: tests cite guarantees, back ends declare capabilities.

A suite is a class of tests that other people inherit. They give it one fixture, which makes what is under
test, and declare its capabilities::

    class TestMine(ConsensusStoreConformance):
        capabilities = frozenset({"durable"})

        @pytest.fixture
        def served(self, tmp_path): ...

To write a suite, add a module or folder beside ``conformance.stores``, with a subclass of ``Conformance``
whose name does not begin with "Test" (or pytest would run it by itself). Then

- ``CAPABILITIES`` maps each optional feature to a text that says what a back end lacks without it. The text
  is the skip reason of the tests marked ``needs(...)``. Required features have no capability.
- A test is called ``test_g<number>_<what holds>``: the number is that of the guarantee in docs/guarantees.md
  which breaks if the test fails. Tests are never renamed, since users keep lists of their names.
- A test that draws examples is marked ``randomised``, draws them from ``self.seed``, and can be called again
  with the same fixtures. ``conformance.examples.for_all`` does the drawing.

``tests/conformance`` has back ends that are each broken in one way. Each of them names the tests that it must
fail.
"""

import re
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, ClassVar, Final

import pytest

from faultinject.verdict_tables import MEANINGS

from .processes import Pool

GUARANTEES: Final = dict(enumerate(MEANINGS, 1))
RUN_AGAIN: Final = ": run the test again"  # ends the reason of a skip that a certificate cannot rest on
NOT_RUN: Final = "not run: "  # prefix of the reason of a skip that the environment caused
DOES_NOT_APPLY: Final = "does not apply: "  # prefix for a capability that this kind of back end cannot have
_NAMED = re.compile(r"test_g(\d+)_")
POOL: Final = pytest.StashKey[Pool]()
Requirements = tuple[Callable[[], str], ...]  # each returns what the machine lacks, or ""


class Conformance:
    """The base class of all suites. A suite lists in ``SEAMS`` the interfaces that a back end must implement;
    a missing method or attribute is reported only once.

    capabilities:    the optional features that the back end under test declares
    does_not_apply:  capabilities of ``INAPPLICABLE`` that it cannot have, each with the reason, as in
                     {"relayed": "it is a file"}; they do not prevent certification
    seed:            the random seed for tests marked ``randomised``; equal seeds draw the same examples
    """

    CAPABILITIES: ClassVar[Mapping[str, str]] = {}
    INAPPLICABLE: ClassVar[frozenset[str]] = frozenset()
    SCOPE: ClassVar[str] = ""  # printed with the verdict, if Trainer cannot be given such a back end
    SEAMS: ClassVar[tuple[type, ...]] = ()
    capabilities: ClassVar[frozenset[str]] = frozenset()
    does_not_apply: ClassVar[Mapping[str, str]] = {}
    requires: ClassVar[Requirements] = ()
    seed: int = 0

    @pytest.fixture
    def other_processes(self, request: pytest.FixtureRequest) -> Pool:
        """Return the pool of child processes that all tests of this pytest run share."""
        return request.config.stash.setdefault(POOL, Pool())

    @classmethod
    def lacks(cls) -> str:
        """Return what this machine lacks to run the back end, such as "a GPU", or "" if nothing. If it lacks
        something, the tests are reported as not run, never as passed, also with --certified."""
        return next(filter(None, (lacking() for lacking in cls.requires)), "")

    @classmethod
    def describe(cls) -> dict[str, Any]:
        """The back end under test, as the fields of a ``results.Backend``."""
        suite = next((base.__name__ for base in cls.__mro__ if "CAPABILITIES" in vars(base)), cls.__name__)
        declared = {name: name in cls.capabilities for name in cls.CAPABILITIES}
        return {"name": f"{cls.__module__}:{cls.__qualname__}", "suite": suite, "capabilities": declared}


def needs[Test: Callable[..., Any]](*capabilities: str) -> Callable[[Test], Test]:
    """Mark a test that only makes sense for back ends with all of ``capabilities``."""
    return pytest.mark.needs(*capabilities)


def guarantee(test: str) -> int | None:
    """The number of the guarantee in a test's name; None if there is no valid one."""
    found = _NAMED.match(test)
    return int(found[1]) if found and int(found[1]) in GUARANTEES else None


def missing(suite: type[Conformance], wanted: tuple[str, ...]) -> str:
    """Return why a test that needs the capabilities ``wanted`` is skipped, or "" if it runs.

    Raises ValueError if a wanted or declared capability is unknown to the suite, or if ``does_not_apply``
    lists one that every back end can have.
    """
    for name in (*wanted, *sorted(suite.capabilities)):
        if name not in suite.CAPABILITIES:
            known = ", ".join(sorted(suite.CAPABILITIES))
            raise ValueError(f"{suite.__name__}: there is no capability {name!r}; there are: {known}")
    for name in suite.does_not_apply:
        if name not in suite.INAPPLICABLE or name in suite.capabilities:
            known = ", ".join(sorted(suite.INAPPLICABLE - suite.capabilities)) or "none"
            raise ValueError(f"{suite.__name__}: {name!r} cannot be in does_not_apply; there can be: {known}")
    if inapplicable := [name for name in wanted if name in suite.does_not_apply]:
        return DOES_NOT_APPLY + "; ".join(f"{name}: {suite.does_not_apply[name]}" for name in inapplicable)
    lacking = [name for name in wanted if name not in suite.capabilities]
    return "; ".join(f"{name} is not declared: {suite.CAPABILITIES[name]}" for name in lacking)


def chosen(name: str) -> type[Conformance]:
    """Import the test class ``name``, given as MODULE:CLASS. Raises a one-line ValueError."""
    module, _, attribute = name.partition(":")
    if not module or not attribute:
        raise ValueError(f"{name}: write MODULE:CLASS, as in mine.testing:TestMine")
    try:
        found = getattr(import_module(module), attribute)
    except ImportError as error:
        raise ValueError(f"{name}: {module} cannot be imported: {error}") from None
    except AttributeError:
        raise ValueError(f"{name}: {module} has no {attribute}") from None
    if not (isinstance(found, type) and issubclass(found, Conformance)):
        raise ValueError(f"{name}: inherit from a suite, as ConsensusStoreConformance of conformance.stores")
    return found
