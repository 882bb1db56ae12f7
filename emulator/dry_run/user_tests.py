"""Keeps placeholders from deciding a user's tests, as in ``fthsdp run -- pytest``.

Any two placeholders of one shape are equal, so a test's verdict on them says nothing. During a test the mock
therefore computes much larger tensors. If the test still reads a placeholder, it is skipped, and the dry run
ends as NOT TESTED. One that only asks for shapes or memory keeps its verdict.

The test's name is in a variable, and the finding is a note of the scratch folder, so the processes that a
test starts count too. A test runner imports this module before torch.
"""

import os
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partialmethod
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ftruntime.protocol.redaction import masked
from ftruntime.system.after_import import when_imported

from .scratch.folder import MIRROR, UNTESTED, current
from .scratch.setup import read_notes

if TYPE_CHECKING:
    from ..gpu.machine import Access, Machine

VARIABLE: Final = "FTHSDP_TEST"
SETUP: Final = "the code before the tests"  # on which all of them may depend
COMPUTE_BYTES: Final = 128 << 20  # a product of two such matrices takes some seconds
# Once the GPUs hold more, the usual limit applies again, so that a test of a large model fits into the host.
ALLOCATED_BYTES: Final = 2 << 30
SKIPPED: Final = "not tested: it reads placeholders, since mock GPUs have skipped the computation"
REPORT_OPTIONS: Final = ("--junitxml", "--junit-xml")
UNITTEST_VERDICTS: Final = "addSuccess addFailure addError addExpectedFailure addUnexpectedSuccess".split()

_waiting: list[Machine] = []  # for the first test


def watch(machine: Machine) -> None:
    """Adapt ``machine`` to tests as soon as one runs, which it may already do."""
    _waiting.append(machine)
    when_imported("unittest", _adapt_unittest)
    if is_testing():
        enter(os.environ[VARIABLE])


def is_testing() -> bool:
    return bool(os.environ.get(VARIABLE))


def enter(name: str) -> str:
    """Say which test or part of a setup runs from now on, or with "" that none does. Return the last one."""
    last, os.environ[VARIABLE] = os.environ.get(VARIABLE, ""), name
    while name and _waiting:
        _adapt(_waiting.pop())
    return last


def note_placeholders() -> None:
    """Note that the present test, if there is one, has got values that were not computed."""
    if is_testing():
        _note(os.environ[VARIABLE])


def has_read_placeholders(names: Iterable[str]) -> bool:
    """Return whether one of the tests or parts of a setup with these ``names`` has."""
    scratch = current()
    noted = read_notes(Path(scratch.run)).untested if scratch else ()
    return bool(noted) and not {*noted}.isdisjoint(map(masked, (SETUP, *names)))


def deliver_reports(command: Sequence[str], run: Path) -> None:
    """Copy the report that ``command`` asks pytest for out of the scratch folder in ``run``, since a CI
    system reads it. The user has named that file, so it is the only one that a dry run changes."""
    words = [part for word in command for part in word.split("=", 1)]
    for target in (Path(name).resolve() for option, name in pairwise(words) if option in REPORT_OPTIONS):
        written = (run / MIRROR / target.relative_to("/")).resolve()
        if written.is_file() and written.is_relative_to(run.resolve()):  # else a link to the user's file
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(written, target)


@cache
def _note(name: str) -> None:
    if scratch := current():
        scratch.note(UNTESTED, name)


def _adapt(machine: Machine) -> None:
    usual_bytes = machine.compute_bytes
    before_allocation, enqueue = machine.before_allocation, machine.enqueue

    def choose_limit() -> None:
        has_room = sum(each.requested.current for each in machine.allocators) < ALLOCATED_BYTES
        machine.compute_bytes = max(usual_bytes, COMPUTE_BYTES * (has_room and is_testing()))

    def allocate() -> None:
        choose_limit()
        before_allocation()

    def launch(name: str, stream: int, accesses: Sequence[Access], *more: Any, **named: Any) -> None:
        # Values leave the GPU by an operation that writes nothing there, such as a copy or ``item``.
        if not any(each.writes and each.tensor.is_cuda for each in accesses):
            if not all(each.exact for each in accesses if not each.writes):
                note_placeholders()
        enqueue(name, stream, accesses, *more, **named)

    if machine.skipped:
        _note(SETUP)
    choose_limit()
    vars(machine).update(before_allocation=allocate, enqueue=launch)
    torch = sys.modules["torch"]
    for name in ("uniform_", "normal_"):  # the mock leaves a large parameter on the CPU at zero
        fills = getattr(torch.Tensor, name), getattr(torch.nn.Parameter, name)
        setattr(torch.nn.Parameter, name, partialmethod(_initialize, *fills))


def _initialize(parameter: Any, real: Any, mocked: Any, *args: Any, **kwargs: Any) -> Any:
    return (real if is_testing() else mocked)(parameter, *args, **kwargs)


def _adapt_unittest() -> None:
    """Do for unittest's runner what ``fthsdp/_mock_gpu_verdicts.py`` does for pytest."""
    unittest = sys.modules["unittest"]

    def wrap(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
        original = getattr(owner, name)
        setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))

    def run_all(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        last = enter(os.environ.get(VARIABLE) or SETUP)
        try:
            return run(*args, **kwargs)
        finally:
            enter(last)

    def start(original: Callable[..., None], result: Any, test: Any) -> None:
        result.fthsdp_setup = enter(test.id())
        original(result, test)

    def stop(original: Callable[..., None], result: Any, test: Any) -> None:
        enter(getattr(result, "fthsdp_setup", SETUP))
        original(result, test)

    def judge(original: Callable[..., None], result: Any, test: Any, *args: Any) -> None:
        if has_read_placeholders([test.id()]):
            result.addSkip(test, SKIPPED)
        else:
            original(result, test, *args)

    wrap(unittest.TestProgram, "__init__", run_all)  # which also imports the tests
    wrap(unittest.TextTestRunner, "run", run_all)
    wrap(unittest.TextTestResult, "startTest", start)
    wrap(unittest.TextTestResult, "stopTest", stop)
    for name in (*UNITTEST_VERDICTS, "addSubTest"):
        wrap(unittest.TextTestResult, name, judge)
