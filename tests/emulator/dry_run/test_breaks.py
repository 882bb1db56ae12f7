"""A loop that ``--steps`` ends by a jump must behave as if it had a ``break``."""

import itertools
import sys
import textwrap

from emulator.dry_run._breaks import breaks_of

LOOPS = [
    "for i in range(9):\n    step()\n    note('rest')\n    BREAK",
    "for i, n in enumerate(\n    range(9)\n):\n    with manager():\n        step()\n    BREAK",
    "for epoch in range(9):\n    for i in range(2):\n        step()\n        BREAK\n    BREAK",
    "for e in range(9):\n    for i in range(2):\n        step()\n        BREAK\n    note(e)\n    BREAK",
    "while True:\n    step()\n    if len(seen) > 99:\n        break\n    BREAK",
    "while len(seen) < 99:\n    step()\n    BREAK",
    "for i in iter(int, 1):\n    step()\n    BREAK",
    "bar = iter(int, 1)\nfor i in bar:\n    step()\n    BREAK",
    "for i in itertools.count(1):\n    step()\n    BREAK",
    "s = State\nfor e in iter(range(s.end)):\n    for i in s.rows:\n        step()\n        BREAK\n    BREAK",
    "while State.end > len(seen):\n    step()\n    BREAK",
    "done = False\nwhile not done:\n    step()\n    BREAK",
]
AROUND = [
    "{}",
    "if seen == []:\n{}\nelse:\n    note('else')",
    "with manager():\n{}",
    "with manager():\n{}\n    with manager():\n        note('inside')",
    "try:\n{}\nexcept KeyError:\n    note('except')\nfinally:\n    note('finally')",
    "try:\n{}\nexcept KeyError:\n    note('except')",
]
AFTER = [
    "",
    "note('after')",
    "x = (\n    7\n)\nnote(x)",
    "x = (len(seen) +\n    1)\nnote(x)",
    "with manager():\n    note('export')",
    "for n in list(\n    'ab'\n):\n    note(n)",
    "@note\nclass Late:\n    pass",
    "return (\n    len(seen)\n)",
]
PRELUDE = """
import contextlib, itertools
seen = []
class State:
    end, rows = 99, [0, 1]
def note(what):
    seen.append(getattr(what, "__name__", what))
@contextlib.contextmanager
def manager():
    note("enter")
    yield
    note("exit")
"""


def outcome(file, source, jumps):
    """Return what a program has done, if its loops end after the third step."""
    file.write_text(source.replace("BREAK", "pass" if jumps else "if seen.count('step') > 2: break"))
    names, breaks = {}, []

    def trace(frame, event, argument):
        for each in [each for each in breaks if event == "line" and frame.f_lineno in each.head][:1]:
            breaks.remove(each)
            assert each.take(frame), source
        return trace

    def step():
        names["seen"].append("step")
        assert names["seen"].count("step") < 4, "the loop goes on"
        if jumps and names["seen"].count("step") == 3:
            breaks.extend(breaks_of(frame := sys._getframe(1)))
            frame.f_trace = trace
            sys.settrace(lambda *_: None)

    names["step"], before = step, sys.gettrace()
    try:
        exec(compile(file.read_text(), str(file), "exec"), names)
    finally:
        sys.settrace(before)
    assert not {"range", "iter", "len"} & {*names}
    assert (names["itertools"], names["State"].end) == (itertools, 99)
    return names["seen"]


def test_a_jump_out_of_any_loop_does_what_a_break_does(tmp_path):
    without_way = []
    for number, (loop, around, after) in enumerate(itertools.product(LOOPS, AROUND, AFTER)):
        body = around.format(loop if around == "{}" else textwrap.indent(loop, "    "))
        body = textwrap.indent(f"{body}\n{after}", "    ")
        source = f"{PRELUDE}\ndef train():\n{body}\nnote(train())\n"
        expected = outcome(tmp_path / f"plain{number}.py", source, jumps=False)
        try:
            assert outcome(tmp_path / f"jump{number}.py", source, jumps=True) == expected, source
        except AssertionError as error:
            if not str(error).startswith("the loop goes on"):
                raise
            without_way.append((loop, after))
    assert {*without_way} == {(LOOPS[-1], "")}


def test_a_last_loop_inside_an_endless_one_is_left_by_its_return(tmp_path):
    source = f"""{PRELUDE}
def train(rows):
    while True:
        for i in rows:
            step()
            if len(seen) > 99:
                return "done"
note(train([0, 1]))
"""
    assert outcome(tmp_path / "endless.py", source, jumps=True) == ["step"] * 3 + ["done"]


def test_a_loop_on_one_line_ends_too(tmp_path):
    for number, (after, noted) in enumerate((("", []), ("note('after')", ["after"]))):
        source = f"{PRELUDE}\ndef train():\n    for i in range(9): step()\n    {after}\ntrain()\n"
        assert outcome(tmp_path / f"line{number}.py", source, jumps=True) == ["step"] * 3 + noted
