"""The chart of replicas by steps, which dry runs and crash tests print."""

from hypothesis import given, settings
from hypothesis import strategies as st

from ftruntime.observe._step_chart import step_chart


def trained_by(replicas, steps, absent=()):
    return {step: {r for r in range(replicas) if (step, r) not in absent} for step in steps}


def test_a_short_job_has_a_numbered_column_for_each_step():
    trained = trained_by(2, range(8), {(1, 1), (2, 1), (4, 1), (5, 1)})
    assert step_chart(2, trained, [(1, [1]), (4, [1]), (6, [])]) == [
        "step        0 1 2 3 4 5 6 7",
        "replica 0   # # # # # # # #",
        "replica 1   # x . # x . # #",
        "whole job               x",
        "            # trained   x fault injected   . down or recovering",
    ]


def test_a_long_job_shows_a_fault_and_an_absence_of_one_step():
    lines = step_chart(12, trained_by(12, range(500), {(300, 4)}), [(499, [11])])
    rows = {line[:12].strip(): line[12:] for line in lines}
    assert rows["replica 4"].index(":") == 300 // 8 and rows["replica 11"].index("x") == 499 // 8
    assert set(rows["replica 0"]) == {"#"} and rows["step"].index("160") == 160 // 8
    assert "a column is 8 steps" in lines[-1]


def test_a_step_that_was_never_committed_is_not_drawn_as_trained():
    assert step_chart(2, trained_by(2, range(2)), [(3, [1])])[1:3] == [
        "replica 0   # #",
        "replica 1   # #   x",
    ]
    assert step_chart(2, {}, [(0, [1])]) == []


def test_the_undisturbed_replicas_of_a_large_job_share_a_row():
    lines = step_chart(200, trained_by(200, range(3)), [(1, [77])])
    assert [line.split("  ")[0] for line in lines] == ["step", "replica 77", "all others", ""]


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.integers(1, 20), st.integers(0, 10**7), st.integers(1, 600), st.randoms())
def test_every_chart_fits_an_indented_report_in_80_columns(replicas, first, count, draw):
    steps = range(first, first + count)
    faults = [(draw.choice(steps), [draw.randrange(replicas)]) for _ in range(3)]
    absent = {(step + later, hit) for step, (hit,) in faults for later in range(30)}
    lines = step_chart(replicas, trained_by(replicas, steps, absent), [*faults, (first, [])], [steps[-1]])
    assert all(len(line) <= 78 and line.isascii() and line.isprintable() for line in lines)
