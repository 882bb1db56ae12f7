"""The error that ends a loop is seen, and the loop is closed, before the script handles that error."""

import contextlib
import cProfile
import itertools
import signal
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from types import FunctionType

import pytest
from tqdm import tqdm

from ftruntime.train.loop.steps import Steps
from ftruntime.train.membership.failure_report import _Unwinding

pytestmark = pytest.mark.skipif(sys.gettrace() is not None, reason="another trace function is installed")
WRAPPERS = [
    iter,
    enumerate,
    tqdm,
    lambda steps: tqdm(steps, disable=True),
    lambda steps: (one for one in steps),
]


@pytest.fixture(params=["no profiler", "cProfile", "a thread's profile function"])
def profiler(request):
    if request.param == "cProfile":
        with cProfile.Profile():
            yield
    elif request.param == "no profiler":
        yield
    else:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(sys.setprofile, lambda *event: None).result()
            yield
            thread.submit(sys.setprofile, None).result()


def steps_that_note(events):
    def attempts():
        try:
            yield from range(9)
        finally:
            events.append("closed")

    def left(is_break):
        unwinding = _Unwinding(seen)
        del unwinding._frames[0]  # in a job, this function is the runtime's
        unwinding.follow()

    def seen(error, may_be_caught):
        events.append(type(error))
        held.clear()
        events.append("dropped")

    held = [Steps(attempts(), left)]
    return held[0]


def in_try(make, events):
    try:
        for _ in make():
            divmod(1, 0)
    finally:
        events.append("handled")


def in_with(make, events):
    with contextlib.ExitStack() as stack:
        stack.callback(events.append, "handled")
        for _ in make():
            divmod(1, 0)


def in_callee(make, events):
    try:
        [divmod(1, 0) for _ in [0] for _ in make()]
    finally:
        events.append("handled")


@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.parametrize("script", [in_try, in_with, in_callee])
def test_the_error_is_seen_before_the_loop_is_closed(script, wrap, profiler):
    events, script = [], FunctionType(script.__code__.replace(), globals())  # as if never traced
    with pytest.raises(ZeroDivisionError):
        script(lambda: wrap(steps_that_note(events)), events)
    assert events == [ZeroDivisionError, "closed", "dropped", "handled"] and sys.gettrace() is None


def test_a_loop_that_is_dropped_without_an_error_is_closed_at_once():
    events = []
    for _ in itertools.islice(steps_that_note(events), 2):
        pass
    assert events == [type(None), "closed", "dropped"] and sys.gettrace() is None


BREAKS = [
    "break",
    "return",
    "return step",
    "with nullcontext(): break",
    "try: 1 / 0\nexcept Exception: break",
]
ERRORS = [
    *("1 / 0", "raise KeyError", "sys.exit(1)", "raise_signal(SIGINT)", "[1 / 0 for _ in 'a']"),
    *("with nullcontext(): 1 / 0", "try: 1 / 0\nfinally: pass", "try: 1 / 0\nexcept* KeyError: pass"),
]
AROUND = ["if True:\n{}", "try:\n{}\nexcept BaseException: pass", "with suppress(BaseException):\n{}"]


@pytest.mark.parametrize("wrap", WRAPPERS)
def test_only_a_break_or_a_return_counts_as_a_break(wrap):
    """The verdict rests on bytecode, which each Python changes, and specializes after some steps."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # an earlier test may have left another
    names = vars(contextlib) | vars(signal) | {"sys": sys, "wrap": wrap}
    for end, around in itertools.product([*BREAKS, *ERRORS], AROUND):
        loop = f"for _ in wrap(steps):\n if (step := step + 1) == 200:\n{textwrap.indent(end, '  ')}"
        body = around.format(textwrap.indent(loop, " "))
        exec(f"def train(steps, step=0):\n{textwrap.indent(body, ' ')}", names)
        verdicts = []
        with contextlib.suppress(BaseException):
            names["train"](Steps((one for one in range(999)), verdicts.append))
        assert verdicts == [end in BREAKS], body
